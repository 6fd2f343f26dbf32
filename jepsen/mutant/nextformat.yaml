# This patch is no bug, and has no switch. It makes the build to which the upgrade test upgrades.
about: is an artificial log format that adds a command and a field of the state, and changes a rule
edits:
  - package: fsm
    declaration: NewestFormat
    after: =
    code: 1 +
  - package: fsm
    declaration: NewestFormat
    code: |
      const nextFormat = NewestFormat

  # The command. The leader proposes it before each comparison of digests.
  - package: fsm
    declaration: machineCommands
    after: '[]commandSpec{'
    code: |
      upgradeProbeCommand,
  - package: fsm
    declaration: machineCommands
    code: |
      const KindUpgradeProbe Kind = 255

      // UpgradeProbe increments a counter in the state.
      type UpgradeProbe struct{}

      func (UpgradeProbe) kind() Kind             { return KindUpgradeProbe }
      func (UpgradeProbe) append(b []byte) []byte { return b }
      func (UpgradeProbe) Validate() error        { return nil }

      var upgradeProbeCommand = func() commandSpec {
          c := newCommandSpec(KindUpgradeProbe, func(*reader) UpgradeProbe { return UpgradeProbe{} }, asCommand,
              func(m *Machine, _ UpgradeProbe) Result {
                  m.upgradeProbes++
                  return Result{}
              })
          c.since = nextFormat
          return c
      }()
  - package: transport
    declaration: necessityOf
    before: fsm.Digest,
    code: fsm.UpgradeProbe,
  - package: transport
    declaration: Node.CompareDigests
    imports: [errors]
    before: if err := n.replica.AwaitRoomForView(
    code: |
      if _, err := n.Propose(ctx, fsm.UpgradeProbe{}); err != nil && !errors.Is(err, ErrClusterVersion) {
          return DigestReport{}, err
      }

  # The field of the state. Its tag leaves the lower ones to real fields.
  - package: fsm
    declaration: state
    after: state struct {
    code: |
      upgradeProbes uint64
  - package: fsm
    declaration: state.appendHead
    code: |
      const tagHeadUpgradeProbes fieldTag = 255
  - package: fsm
    declaration: state.appendHead
    replace: appendGaps(b, tagHeadGaps, s.gaps)
    code: appendNumberField(appendGaps(b, tagHeadGaps, s.gaps), tagHeadUpgradeProbes, s.upgradeProbes)
  - package: fsm
    declaration: Machine.loadHead
    imports: [math]
    after: m.gaps = r.gaps(tagHeadGaps)
    code: |
      if r.format >= nextFormat {
          m.upgradeProbes = r.numberField(tagHeadUpgradeProbes, math.MaxUint64)
      }

  # The rule: a holder is granted one credit less than it wants, as long as that meets its need.
  # Replicas that start to apply it at different entries diverge, which the upgrade test detects.
  - package: fsm
    declaration: ledgerEngine.prepareGrant
    before: if a.supply.draining
    code: |
      if e.m.format >= nextFormat && a.want > a.need {
          a.want--
      }

  # The tests of fsm. The next format has no recorded list, and must leave the others unchanged.
  - package: fsm
    declaration: TestEveryEntryDoesBoundedWork
    after: c.kind != KindBootstrap
    code: '&& c.kind != KindUpgradeProbe'
  - package: fsm
    declaration: TestEncodingsOfEachFormat
    replace: f <= NewestFormat
    code: f < nextFormat
  - package: fsm
    declaration: loadProgram
    replace: filepath.Join(pkg[1], name)
    code: overlaidPath(t, filepath.Join(pkg[1], name))
  - package: fsm
    declaration: loadProgram
    imports: [encoding/json, os, strings]
    code: |
      // overlaidPath returns the file that the compiler has read in place of path.
      func overlaidPath(t *testing.T, path string) string {
          _, file, _ := strings.Cut(os.Getenv("GOFLAGS"), "-overlay=")
          data, err := os.ReadFile(file)
          if err != nil {
              t.Fatalf("GOFLAGS must end with the flag -overlay: %v", err)
          }
          var overlay struct{ Replace map[string]string }
          if err := json.Unmarshal(data, &overlay); err != nil {
              t.Fatal(err)
          }
          if edited, ok := overlay.Replace[path]; ok {
              return edited
          }
          return path
      }
  - package: fsm
    declaration: TestClusterVersionFromBootstrap
    imports: [bytes, strings]
    code: |
      // TestNextFormat checks that a new format takes effect for commands, rules and snapshots at
      // the entry that raises the cluster version, and that entries of the older format keep their
      // meaning afterwards.
      func TestNextFormat(t *testing.T) {
          j := atOldest(t)
          old, next := Batch{}, Batch{Format: nextFormat}
          apply := func(b *Batch) error {
              _, err := j.Apply(j.Index()+1, b.Finish(1, 1), false)
              return err
          }
          next.Add(UpgradeProbe{})
          if err := apply(&next); err == nil || !strings.Contains(err.Error(), "above the cluster version") {
              t.Fatalf("an entry above the cluster version: %v", err)
          }
          next.Reset()
          next.Add(RaiseClusterVersion{})
          next.Add(UpgradeProbe{})
          if err := apply(&next); err != nil || j.ClusterVersion() != nextFormat || j.upgradeProbes != 1 {
              t.Fatalf("after the raise: %v, cluster version %d, %d probes", err, j.ClusterVersion(), j.upgradeProbes)
          }
          old.Add(Digest{})
          if err := apply(&old); err != nil {
              t.Errorf("an entry that was encoded before: %v", err)
          }
          old.buf[0] = byte(KindUpgradeProbe)
          if err := apply(&old); err == nil {
              t.Error("an older format has a newer command")
          }
          var snapshot bytes.Buffer
          if _, err := j.Freeze().WriteTo(&snapshot); err != nil {
              t.Fatal(err)
          }
          if m, err := Restore(&snapshot); err != nil || m.ClusterVersion() != nextFormat || m.upgradeProbes != 1 {
              t.Errorf("restored: %v", err)
          }
      }

      // TestMinFormat checks that a command needs the first format that can decode it.
      func TestMinFormat(t *testing.T) {
          for want, c := range map[Format]Command{OldestFormat: NewCheck("p", 1, "k"), nextFormat: UpgradeProbe{}} {
              if got := MinFormat(c); got != want {
                  t.Errorf("MinFormat(%T) = %d, want %d", c, got, want)
              }
          }
      }

      func atOldest(t *testing.T) *Machine {
          m := New()
          var b Batch
          b.Add(Bootstrap{ClusterID: "c", Settings: DefaultSettings()})
          if _, err := m.Apply(1, b.Finish(1, 1), false); err != nil {
              t.Fatal(err)
          }
          return m
      }
