#!/bin/sh
# This script never enables, starts or restarts the node or the edge. A new node has no certificate
# yet, and an upgrade that reaches all machines at once would stop the whole cluster.
set -e

# dpkg passes "configure" and the previous version, if any. rpm passes the number of versions that
# are installed now.
case "$1:${2:-}" in
configure: | 1:) upgrade=false ;;
configure:* | [2-9]:) upgrade=true ;;
*) exit 0 ;;
esac

# The data directory is not part of the package, so that no package manager ever removes it.
[ -e /var/lib/tkcoord ] || install -d -m 700 -o tkcoord -g tkcoord /var/lib/tkcoord

if [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
	if $upgrade && systemctl is-active --quiet tkcoord.service; then
		echo "tkcoord was not restarted, and still runs the previous version. Restart one"
		echo "node at a time with 'systemctl restart tkcoord', when its /safez returns 200."
	fi
	if $upgrade && systemctl is-active --quiet tkcoord-edge.service; then
		echo "The edge runs the previous version until 'systemctl restart tkcoord-edge'."
	fi
fi
if ! $upgrade; then
	echo "tkcoord was not started. Put its certificates into /etc/tkcoord, edit"
	echo "/etc/tkcoord/tkcoord.env, and run 'systemctl enable --now tkcoord'."
	echo "For an edge, use /etc/tkcoord-edge and the service tkcoord-edge instead."
fi
