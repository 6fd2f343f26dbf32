#!/bin/sh
# The data, the certificates and the service users remain, even after a purge: the data directory
# may hold the last copy of the cluster's state.
set -e

case "$1" in
remove | purge | 0) ;;
*) exit 0 ;;
esac

if [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
fi
if [ -d /var/lib/tkcoord ]; then
	echo "The node's data in /var/lib/tkcoord was kept."
fi
