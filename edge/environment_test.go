package edge

import (
	"fmt"
	"strings"
	"testing"
)

func TestConfigFromEnv(t *testing.T) {
	// The variables lack their prefix. A result is an error, or the addresses, the TLS files and the token or its file.
	for variables, want := range map[string]string{
		"":                 "[127.0.0.1:7700] {  } ",
		"ADDR=a,b:1,::1":   "[a:7700 b:1 [::1]:7700] {  } ",
		"TOKEN_FILE=token": "[127.0.0.1:7700] {  } token",

		"TOKEN=secret":           "[127.0.0.1:7700] {  } secret",
		"TLS_CA=ca TOKEN=secret": "[127.0.0.1:7700] {  ca} secret",

		"TLS_CA=ca TLS_CERT=cert TLS_KEY=key":    "[127.0.0.1:7700] {cert key ca} ",
		"TLS_DIR=tls TLS_CA=ca TOKEN_FILE=token": "[127.0.0.1:7700] {  ca} token",

		"ADDR=https://a:7705":                "TKCOORD_ADDR: got",
		"ADDR=a,":                            "TKCOORD_ADDR: got",
		"TLS_DIR=tls":                        "TKCOORD_TLS_DIR is only for",
		"TLS_DIR=tls TOKEN_FILE=token":       "TKCOORD_TLS_DIR is only for",
		"TLS_DIR=tls TLS_CA=ca":              "TKCOORD_TLS_CA needs",
		"TLS_DIR=tls TLS_CA=ca TLS_CERT=ops": "TKCOORD_TLS_CERT and TKCOORD_TLS_KEY",
		"TLS_CERT=cert TLS_KEY=key":          "TKCOORD_TLS_CERT needs",
	} {
		for name := range strings.FieldsSeq("ADDR TLS_DIR TLS_CA TLS_CERT TLS_KEY TOKEN TOKEN_FILE") {
			t.Setenv("TKCOORD_"+name, "")
		}
		for variable := range strings.FieldsSeq(variables) {
			name, value, _ := strings.Cut(variable, "=")
			t.Setenv("TKCOORD_"+name, value)
		}
		cfg, err := ConfigFromEnv()
		got := fmt.Sprintf("%v %v %v", cfg.Addresses, cfg.TLSFiles, cfg.Token+cfg.TokenFile)
		if err != nil {
			got = err.Error()
		}
		if !strings.HasPrefix(got, want) {
			t.Errorf("%s: got %q, want %q", variables, got, want)
		}
	}
}
