package capacity

// This file divides the limit on open files of a process. If connections could take all files, whoever opened the most would keep
// the node from accepting others, and from writing its snapshots.

// ampleOpenFiles is the lowest limit on open files at which no bound on unauthenticated connections has to be lowered. Half of it
// covers those connections on all listeners, the connections of nodes and operators, and the files of the data directory.
const ampleOpenFiles = 20 << 10

// FilesForClients returns how many connections the bound on clients may allow under a positive limit on open files.
func FilesForClients(openFiles int) int { return openFiles - min(openFiles, ampleOpenFiles)/2 }

// FilesForStrangers returns how many unauthenticated connections a listener may keep under a limit on open files, if it
// otherwise keeps wanted. openFiles is 0 if the limit is unknown.
func FilesForStrangers(wanted, openFiles int) int {
	if openFiles == 0 {
		return wanted
	}
	return max(1, wanted*min(openFiles, ampleOpenFiles)/ampleOpenFiles)
}
