{{- define "tkcoord.tlsSecret" -}}
{{ default (printf "%s-tls" (include "tkcoord.name" .)) .Values.tls.secret }}
{{- end }}

{{- define "tkcoord.operatorSecret" -}}
{{ default (printf "%s-operator-tls" (include "tkcoord.name" .)) .Values.tls.operatorSecret }}
{{- end }}

{{/* The source of a projected volume that provides the trusted authorities as ca.pem. */}}
{{- define "tkcoord.caSource" -}}
{{- if not .Values.tls.certManager.enabled -}}
secret: {name: {{ include "tkcoord.tlsSecret" . }}, items: [{key: ca.pem, path: ca.pem}]}
{{- else if .Values.tls.certManager.caBundle -}}
configMap: {name: {{ .Values.tls.certManager.caBundle }}, items: [{key: ca.crt, path: ca.pem}]}
{{- else -}}
secret: {name: {{ include "tkcoord.operatorSecret" . }}, items: [{key: ca.crt, path: ca.pem}]}
{{- end }}
{{- end }}

{{/* The volume with the operator's certificate. */}}
{{- define "tkcoord.operatorVolume" -}}
name: operator
projected:
  defaultMode: 0440
  sources:
    - {{ include "tkcoord.caSource" . }}
    - secret:
        name: {{ include "tkcoord.operatorSecret" . }}
        items: [{key: tls.crt, path: client.pem}, {key: tls.key, path: client-key.pem}]
{{- end }}

{{/* The environment of commands that run as the operator, as a YAML map. */}}
{{- define "tkcoord.operatorEnv" -}}
TKCOORD_ADDR: {{ include "tkcoord.seeds" . | fromJsonArray | join "," }}
TKCOORD_TLS_CA: /operator/ca.pem
TKCOORD_TLS_CERT: /operator/client.pem
TKCOORD_TLS_KEY: /operator/client-key.pem
{{- end }}

{{/* The DNS names at which clients reach any node, as a JSON list. */}}
{{- define "tkcoord.serviceNames" -}}
{{- $names := list "localhost" }}
{{- $name := include "tkcoord.name" . }}
{{- range list $name (printf "%s-all" $name) (printf "%s-nodes" $name) }}
{{- $qualified := printf "%s.%s" . $.Release.Namespace }}
{{- $names = concat $names (list . $qualified (printf "%s.svc" $qualified) (printf "%s.svc.cluster.local" $qualified)) }}
{{- end }}
{{- concat $names .Values.tls.certManager.dnsNames | toJson }}
{{- end }}

{{/*
The volumes with the nodes' certificates. All pods of a StatefulSet have the same volumes, so only the
CSI driver can give each pod nothing but its own key.
*/}}
{{- define "tkcoord.nodeVolumes" -}}
{{- $manager := .Values.tls.certManager -}}
- name: tls
  projected:
    defaultMode: 0440
    sources:
      - secret: {name: {{ include "tkcoord.tlsSecret" . }}}
      {{- if $manager.enabled }}
      - {{ include "tkcoord.caSource" . }}
      {{- end }}
      {{- if and $manager.enabled (not $manager.csiDriver) }}
      {{- /* The fourth and fifth secret are always listed, so that scaling restarts no pod. */}}
      {{- range until 5 }}
      {{- $pod := printf "%s-%d" (include "tkcoord.name" $) . }}
      - secret:
          name: {{ $pod }}-tls
          optional: {{ ge . (int (min $.Values.replicas 3)) }}
          items: [{key: tls.crt, path: node-{{ $pod }}.pem}, {key: tls.key, path: node-{{ $pod }}-key.pem}]
      {{- end }}
      {{- end }}
      {{- with .Values.parent.caSecret }}
      - secret: {name: {{ . }}, items: [{key: ca.crt, path: parent-ca.pem}]}
      {{- end }}
      {{- with .Values.callersSecret }}
      - secret: {name: {{ . | quote }}, items: [{key: callers.yaml, path: callers.yaml}]}
      {{- end }}
{{- if and $manager.enabled $manager.csiDriver }}
{{- $names := list (printf "${POD_NAME}.%s.tkcoord" .Values.cluster) (printf "${POD_NAME}.%s" (include "tkcoord.domain" .)) }}
- name: node-tls
  csi:
    driver: csi.cert-manager.io
    readOnly: true
    volumeAttributes:
      csi.cert-manager.io/issuer-name: {{ $manager.issuerRef.name | quote }}
      csi.cert-manager.io/issuer-kind: {{ $manager.issuerRef.kind | quote }}
      csi.cert-manager.io/issuer-group: {{ $manager.issuerRef.group | quote }}
      csi.cert-manager.io/common-name: "${POD_NAME}"
      csi.cert-manager.io/dns-names: {{ include "tkcoord.serviceNames" . | fromJsonArray | concat $names | join "," | quote }}
      csi.cert-manager.io/ip-sans: {{ prepend $manager.ipAddresses "127.0.0.1" | join "," | quote }}
      csi.cert-manager.io/key-usages: "digital signature,server auth,client auth"
      csi.cert-manager.io/duration: {{ $manager.duration | quote }}
      csi.cert-manager.io/renew-before: {{ $manager.renewBefore | quote }}
      {{- with .Values.podSecurityContext.fsGroup }}
      csi.cert-manager.io/fs-group: {{ int64 . | quote }}
      {{- end }}
{{- end }}
{{- end }}
