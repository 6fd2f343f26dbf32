#!/bin/sh
# Stops and disables the node and the edge if the package is removed, but not if it is upgraded.
set -e

# For a removal, dpkg passes "remove", and rpm passes 0, the number of versions that will remain.
case "$1" in
remove | 0) ;;
*) exit 0 ;;
esac

if [ -d /run/systemd/system ]; then
	systemctl stop tkcoord-edge.service tkcoord.service || true
fi
if command -v systemctl >/dev/null; then
	systemctl --no-reload disable tkcoord-edge.service tkcoord.service || true
fi
