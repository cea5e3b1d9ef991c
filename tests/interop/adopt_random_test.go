package interop

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

// Why an adoption may refuse what etcd starts with.
var adoptionRefusals = []string{
	"a key is put twice", "a key is put and deleted",
	"is a learner with updated peer URLs", "is not one in Raft's configuration",
}

// Matches the id of the member that has a state. The lines are sorted, so alarms come before it.
var ownID = regexp.MustCompile(`(?m)^(cluster \w+), member \w+`)

// Elections that an adopted cluster may have had beyond those of the restarted etcd.
const electionsMax = 50

// adoptionSeeds are SEED, or 1 to ADOPTION_SEEDS, or 1 and 2.
func adoptionSeeds() (seeds []uint64) {
	if given := os.Getenv("SEED"); given != "" {
		return []uint64{must(strconv.ParseUint(given, 10, 64))}
	}
	for seed := range must(strconv.ParseUint(cmp.Or(os.Getenv("ADOPTION_SEEDS"), "2"), 10, 64)) {
		seeds = append(seeds, seed+1)
	}
	return seeds
}

// A real etcd has a random history. It restarts with one copy of its directories, and the other copy is adopted.
func TestAdoptionTakesWhatEtcdStartsWith(t *testing.T) {
	t.Parallel()
	for _, seed := range adoptionSeeds() {
		t.Run(fmt.Sprint("SEED=", seed), func(t *testing.T) {
			t.Parallel()
			s := runScenario(t, seed)
			etcds := s.restartCopies()
			if s.adoptOrRefuse() {
				s.expectAdopted(etcds)
			}
		})
	}
}

// observation is what clients find in a cluster.
type observation struct {
	state string
	// The voters' states without their member ids, each once.
	distinct []string
	// The lowest and the highest term in the headers.
	termMin, termMax uint64
}

// restartCopies lets etcd go on with copies of the directories, and leaves the originals alone.
func (s *scenario) restartCopies() observation {
	for _, m := range s.started {
		dir := m.Argument("--data-dir")
		run(s.t, "cp", "-a", dir, dir+"-copy")
		m.Set("--data-dir", dir+"-copy")
		check(s.t, m.Start())
	}
	found := s.observe()
	for _, m := range s.started {
		m.Kill()
		check(s.t, os.RemoveAll(m.Argument("--data-dir")))
		m.Set("--data-dir", strings.TrimSuffix(m.Argument("--data-dir"), "-copy"))
	}
	return found
}

// adoptOrRefuse says whether all members have begun the adoption. One that has not must have changed nothing.
func (s *scenario) adoptOrRefuse() bool {
	for _, m := range s.started {
		dir := m.Argument("--data-dir")
		before := contents(s.t, dir)
		adopt(s.t, m.Member)
		eventually(s.t, m.Name+" decides", func() bool {
			_, err := os.Stat(filepath.Join(dir, "etcd-before-orrery"))
			return err == nil || !m.Process.Running()
		})
		if !m.Process.Running() {
			said := m.LogEnd(1)
			if !slices.ContainsFunc(adoptionRefusals, func(words string) bool { return strings.Contains(said, words) }) {
				s.t.Fatalf("%s has ended: %s", m.Name, said)
			}
			expect(s.t, "the files after a refusal", contents(s.t, dir), before)
			s.t.Logf("refused: %s", said)
			return false
		}
	}
	return true
}

func (s *scenario) expectAdopted(etcds observation) {
	ours := s.observe()
	if len(etcds.distinct) > 1 {
		// Seen with etcd 3.6.17 after a restore and a kill. The adopted cluster must agree on one member's state.
		s.t.Log("etcd's members differ from each other")
		if len(ours.distinct) != 1 || !slices.Contains(etcds.distinct, ours.distinct[0]) {
			s.t.Fatalf("ours:\n%sis that of none of etcd's members:\n%s", ours.state, etcds.state)
		}
	} else if ours.state != etcds.state {
		s.t.Fatalf("the states differ\nonly ours:\n%sonly etcd's:\n%s",
			linesMissing(ours.state, etcds.state), linesMissing(etcds.state, ours.state))
	}
	if ours.termMin < s.term || ours.termMax > etcds.termMax+electionsMax {
		s.t.Errorf("the term was %d; now it is %d to %d, and %d at etcd", s.term, ours.termMin, ours.termMax, etcds.termMax)
	}
	// Raft counts the voters that are listed, and no others.
	voters := s.voters()
	for _, m := range voters[len(voters)/2+1:] {
		m.Kill()
	}
	s.retry("a write with the smallest quorum", func(ctx context.Context) error {
		_, err := s.asRoot(voters[0].Member).Delete(ctx, "none")
		return err
	})
}

func linesMissing(of, in string) (missing string) {
	for line := range strings.Lines(of) {
		if !strings.Contains("\n"+in, "\n"+line) {
			missing += line
		}
	}
	return missing
}

func (s *scenario) asRoot(m *members.Member) *clientv3.Client {
	return newClientWith(s.t, clientv3.Config{
		Endpoints: []string{m.URL()}, Username: "root", Password: rootPassword, Logger: quiet,
	})
}

// observe asks each voter. In the end it enables authentication, to try the passwords.
func (s *scenario) observe() observation {
	for _, m := range s.started {
		check(s.t, m.Ready())
	}
	found := observation{termMin: ^uint64(0)}
	for _, m := range s.voters() {
		var state string
		s.retry("the state of "+m.Name, func(ctx context.Context) (err error) {
			var term uint64
			if state, term, err = stateAt(ctx, s.asRoot(m.Member)); err == nil {
				found.termMin, found.termMax = min(found.termMin, term), max(found.termMax, term)
			}
			return err
		})
		if plain := ownID.ReplaceAllString(state, "$1"); !slices.Contains(found.distinct, plain) {
			found.distinct = append(found.distinct, plain)
		}
		for line := range strings.Lines(state) {
			found.state += m.Name + ": " + line
		}
	}
	first := s.voters()[0]
	_, err := first.client.Get(deadline(s.t), "none")
	found.state += fmt.Sprintln("a read without a user:", err)
	s.retry("enabling authentication", func(ctx context.Context) error {
		_, err := s.asRoot(first.Member).AuthEnable(ctx)
		return err
	})
	for _, user := range slices.Sorted(maps.Keys(s.passwords)) {
		_, err := first.client.Authenticate(deadline(s.t), user, s.passwords[user])
		found.state += fmt.Sprintln("the password of", user, "is right:", err == nil)
	}
	return found
}

// stateAt has a line for each key, member, alarm, lease, user and role.
func stateAt(ctx context.Context, client *clientv3.Client) (state string, term uint64, err error) {
	defer func() {
		// A call has failed, in `must`.
		if failure := recover(); failure != nil {
			err = fmt.Errorf("%v", failure)
		}
	}()
	var lines []string
	add := func(format string, values ...any) { lines = append(lines, fmt.Sprintf(format+"\n", values...)) }
	keys := must(client.Get(ctx, "\x00", clientv3.WithFromKey()))
	add("cluster %x, member %x, revision %d", keys.Header.ClusterId, keys.Header.MemberId, keys.Header.Revision)
	for _, kv := range keys.Kvs {
		add("key %q=%q %d %d %d lease %d", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
	}
	listed := must(client.MemberList(ctx)).Members
	for _, m := range listed {
		add("member %x %q %v learner=%v", m.ID, m.Name, m.PeerURLs, m.IsLearner)
	}
	for _, alarm := range must(client.AlarmList(ctx)).Alarms {
		// Here an alarm ends with its member.
		if slices.ContainsFunc(listed, func(m *pb.Member) bool { return m.ID == alarm.MemberID }) {
			add("alarm %v of %x", alarm.Alarm, alarm.MemberID)
		}
	}
	for _, lease := range must(client.Leases(ctx)).Leases {
		found := must(client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys()))
		slices.SortFunc(found.Keys, slices.Compare)
		add("lease %d of %d s with %q", lease.ID, found.GrantedTTL, found.Keys)
	}
	for _, user := range must(client.UserList(ctx)).Users {
		add("user %s with %v", user, must(client.UserGet(ctx, user)).Roles)
	}
	for _, role := range must(client.RoleList(ctx)).Roles {
		add("role %s", role)
		for _, may := range must(client.RoleGet(ctx, role)).Perm {
			// Only etcd 3.4 does not show what root may do.
			if role != "root" {
				add("role %s may %v %q", role, may.PermType, may.Key)
			}
		}
	}
	slices.Sort(lines)
	return strings.Join(lines, ""), keys.Header.RaftTerm, nil
}
