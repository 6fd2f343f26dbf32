#!/usr/bin/env bash
# Publishes the npm packages of a release: publish-npm.sh DIRECTORY
#
# Each package is published after those that it depends on. A version that the registry already has is
# skipped if it has the same content, so the script can be run again after a failure.
set -euo pipefail
cd "$1"

for tarball in ./tkcoord-bin-[a-z]*.tgz ./tkcoord-bin-[0-9]*.tgz ./tkcoord-[0-9]*.tgz; do
	id=$(tar -xzOf "$tarball" package/package.json |
		node -p 'const p = JSON.parse(fs.readFileSync(0)); p.name + "@" + p.version')
	integrity=sha512-$(node -p 'require("crypto").createHash("sha512").update(fs.readFileSync(0)).digest("base64")' <"$tarball")
	# The lookup fails for a new package. If it fails for another reason, npm publish reports that.
	published=$(npm view --prefer-online "$id" dist.integrity 2>/dev/null || true)
	if [ "$published" = "$integrity" ]; then
		echo "$id is already published."
	elif [ -n "$published" ]; then
		echo "$id is already published, but with other content than $tarball." >&2
		exit 1
	elif [[ ${id##*@} == *-* ]]; then
		npm publish --access public --tag next "$tarball"
	else
		npm publish --access public "$tarball"
	fi
done
