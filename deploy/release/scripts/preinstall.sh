#!/bin/sh
# Creates the service user, before the files that belong to its group are unpacked.
set -e

getent group tkcoord >/dev/null || groupadd --system tkcoord
getent passwd tkcoord >/dev/null ||
	useradd --system --gid tkcoord --home-dir /var/lib/tkcoord --no-create-home \
		--shell /usr/sbin/nologin --comment "tkcoord node" tkcoord
