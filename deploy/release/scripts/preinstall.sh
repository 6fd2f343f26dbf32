#!/bin/sh
# Creates the service users, before the files that belong to their groups are unpacked.
set -e

getent group tkcoord >/dev/null || groupadd --system tkcoord
getent passwd tkcoord >/dev/null ||
	useradd --system --gid tkcoord --home-dir /var/lib/tkcoord --no-create-home \
		--shell /usr/sbin/nologin --comment "tkcoord node" tkcoord
getent group tkcoord-edge >/dev/null || groupadd --system tkcoord-edge
getent passwd tkcoord-edge >/dev/null ||
	useradd --system --gid tkcoord-edge --home-dir / --no-create-home \
		--shell /usr/sbin/nologin --comment "tkcoord edge" tkcoord-edge
