#!/usr/bin/env bash
# enter.sh DIRECTORY COMMAND...
#
# Runs a command in namespaces and control groups of its own, in which a kubelet cannot change the
# machine. The network has no way out, the root file system and the kernel's settings are read-only,
# and /var is DIRECTORY. All processes end when the command does.
set -eu

# hierarchies prints the controllers of each hierarchy of cgroup v1, and this process's group in it.
hierarchies() { awk -F: '$1 != 0 { print $2, $3 }' /proc/self/cgroup; }

# The new groups are children of the current ones, so that the limits of those still apply.
outside() {
	local controllers path parent
	groups=()
	trap '[ ${#groups[@]} -eq 0 ] || find "${groups[@]}" -depth -type d -delete' EXIT
	while read -r controllers path; do
		parent=/sys/fs/cgroup/${controllers#name=}$path
		mkdir "$parent/tkcoord-lab-$$"
		groups+=("$parent/tkcoord-lab-$$")
		if [ "$controllers" = cpuset ]; then # A new cpuset has no processors and no memory.
			cat "$parent/cpuset.cpus" >"${groups[-1]}/cpuset.cpus"
			cat "$parent/cpuset.mems" >"${groups[-1]}/cpuset.mems"
		fi
	done < <(hierarchies)
	(
		for group in "${groups[@]}"; do
			echo "$BASHPID" >"$group/cgroup.procs"
		done
		exec unshare --cgroup --ipc --mount --net --pid --uts --fork --kill-child --mount-proc bash "$0" --inside "$@"
	) &
	# unshare ignores SIGTERM. When it is killed, the kernel ends the other processes a moment later.
	trap 'kill -KILL $!; sleep 3; exit 1' INT TERM
	wait $!
}

confine_files() {
	mount --bind "$1" /var
	mkdir /var/lib /var/log /var/tmp
	ln -s /run /var/run
	mount -t tmpfs tmpfs /run
	mount -o remount,bind,ro /
	export HOME=/var/tmp TMPDIR=/var/tmp
}

# Of the kernel's settings, only those of the network belong to a namespace. A kubelet insists on
# certain values of some others, so it is shown plain files with those values.
confine_kernel() {
	local directory setting file controllers options
	for directory in /proc/sys/*/; do
		[ "$directory" = /proc/sys/net/ ] || mount --bind -o ro "$directory" "$directory"
	done
	for setting in kernel/panic=10 kernel/panic_on_oops=1 vm/overcommit_memory=1 vm/panic_on_oom=0 \
		kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		file=$(mktemp)
		echo "${setting#*=}" >"$file"
		mount --bind -o ro "$file" "/proc/sys/${setting%=*}"
	done
	mount -t sysfs -o ro sysfs /sys
	mount -t tmpfs tmpfs /sys/fs/cgroup
	while read -r controllers _; do
		options=$controllers
		[[ $controllers != name=* ]] || options=none,$controllers
		mkdir "/sys/fs/cgroup/${controllers#name=}"
		mount -t cgroup -o "$options" cgroup "/sys/fs/cgroup/${controllers#name=}"
	done < <(hierarchies)
}

# The pods join this bridge; see network.conflist.
create_network() {
	hostname lab
	ip link set lo up
	# Without an address of its own, a bridge takes that of a port. When that pod
	# ends, the other pods lose DNS until they repeat ARP.
	ip link add pods address 02:00:00:00:00:01 up type bridge
	ip address add 192.0.2.1/24 dev pods
	ip route add default dev pods
	echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
	unset HTTP_PROXY HTTPS_PROXY http_proxy https_proxy
}

if [ "$1" != --inside ]; then
	outside "$@"
	exit
fi
confine_files "$2"
confine_kernel
create_network
mount --make-rshared / # The kubelet requires that. The namespace has no peers outside.
shift 2
"$@" # This shell remains as process 1, which collects the orphans.
