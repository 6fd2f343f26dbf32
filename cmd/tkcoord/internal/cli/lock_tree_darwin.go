package cli

import "golang.org/x/sys/unix"

// childrenByParent lists all processes, by the pid of their parent.
func childrenByParent() (map[int][]processID, error) {
	all, err := unix.SysctlKinfoProcSlice("kern.proc.all")
	if err != nil {
		return nil, err
	}
	children := make(map[int][]processID)
	for i := range all {
		p, parent := &all[i].Proc, int(all[i].Eproc.Ppid)
		children[parent] = append(children[parent], processID{int(p.P_pid), p.P_starttime.Nano()})
	}
	return children, nil
}
