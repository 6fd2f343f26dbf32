package clock

// A State is the content of a Source as plain values, which the model checker compares, stores and
// restores. SourceOf(s.State()) behaves like s.
type State struct {
	Newest, Base Sample
	Leading      bool
	Slew         PPM
}

// A Sample relates the cluster clock to a process's monotonic clock: the state machine's clock
// showed Now when the monotonic clock showed At.
type Sample struct {
	Now Millis
	At  Nanos
}

// State returns the current content of s.
func (s *Source) State() State {
	return State{
		Newest: Sample{s.newest.now, s.newest.at}, Base: Sample{s.base.now, s.base.at},
		Leading: s.leading, Slew: s.slew,
	}
}

// SourceOf returns the source whose State is st.
func SourceOf(st State) Source {
	return Source{
		newest: sample{st.Newest.Now, st.Newest.At}, base: sample{st.Base.Now, st.Base.At},
		leading: st.Leading, slew: st.Slew,
	}
}
