package interop

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"orrery.invalid/tests/members"
)

const (
	scenarioSteps = 12
	// The most members that run at once.
	scenarioMembers = 4
	rootPassword    = "secret"
	// For one attempt at a request.
	attemptTimeout = 10 * time.Second
)

// Failed attempts are expected, and clients need not log them.
var quiet = zap.NewNop()

// scenario is a cluster of etcd to which random things happen. Most outcomes are not looked at: whatever etcd has
// made of a request, an adoption must make the same.
type scenario struct {
	history
	t     *testing.T
	home  string
	flags []string
	// Members that have a directory. The cluster may list learners besides, which never start.
	started []*etcdMember
	// How many members have been made, for their names.
	made      int
	passwords map[string]string
	// The highest that a header has had under the current cluster id.
	term uint64
}

type etcdMember struct {
	*members.Member
	id        uint64
	isLearner bool
	client    *clientv3.Client
}

// runScenario returns once all members have ended.
func runScenario(t *testing.T, seed uint64) *scenario {
	s := &scenario{
		history: history{random: rand.New(rand.NewPCG(seed, 0)), revision: 1},
		t:       t, home: t.TempDir(), passwords: map[string]string{"root": rootPassword},
	}
	s.flags = []string{
		// Otherwise each change of members waits for five seconds of health.
		"--strict-reconfig-check=false", "--bcrypt-cost=4",
		"--snapshot-count=" + string(s.pick("7", "40", "10000")),
		// With the long one, a kill leaves most changes in the log only.
		"--backend-batch-interval=" + string(s.pick("100ms", "1h")),
	}
	if etcdMinor() >= 6 {
		s.flags = append(s.flags, "--max-learners="+string(s.pick("1", "2")))
	}
	t.Log(s.flags)
	s.bootstrap("")
	s.try(func(ctx context.Context, client *clientv3.Client) {
		must(client.UserAdd(ctx, "root", rootPassword))
		must(client.RoleAdd(ctx, "root"))
		must(client.UserGrantRole(ctx, "root", "root"))
	})
	steps := []func(){
		s.write, s.write, s.changeUsers, s.changeUsers, s.grow, s.grow, s.grow, s.promote, s.promote,
		s.proposeInvalidChange, s.proposeInvalidChange, s.update, s.remove, s.kill, s.kill, s.alarm, s.restore,
	}
	for range scenarioSteps {
		steps[s.random.IntN(len(steps))]()
		s.settle()
	}
	s.end()
	return s
}

func (s *scenario) voters() []*etcdMember {
	return slices.DeleteFunc(slices.Clone(s.started), func(m *etcdMember) bool { return m.isLearner || m.Process == nil })
}

func (s *scenario) oneOf(of []*etcdMember) *etcdMember { return of[s.random.IntN(len(of))] }

func (s *scenario) try(calls func(context.Context, *clientv3.Client)) {
	ctx, cancel := context.WithTimeout(s.t.Context(), attemptTimeout)
	defer cancel()
	calls(ctx, s.voters()[0].client)
}

func (s *scenario) retry(what string, call func(context.Context) error) {
	s.t.Helper()
	succeeds(s.t, what, func() error {
		ctx, cancel := context.WithTimeout(s.t.Context(), attemptTimeout)
		defer cancel()
		return call(ctx)
	})
}

// settle waits until all that was proposed is decided, and notes ids and the term.
func (s *scenario) settle() {
	s.retry("a write", func(ctx context.Context) error {
		client := s.voters()[0].client
		deleted, err := client.Delete(ctx, "none")
		if err != nil {
			return err
		}
		s.term = max(s.term, deleted.Header.RaftTerm)
		list, err := client.MemberList(ctx)
		if err != nil {
			return err
		}
		for _, m := range s.started {
			at := slices.IndexFunc(list.Members, func(it *pb.Member) bool { return it.PeerURLs[0] == m.PeerURL() })
			if at < 0 {
				return fmt.Errorf("%s is not listed", m.Name)
			}
			m.id = list.Members[at].ID
		}
		return nil
	})
}

func (s *scenario) newMember() *etcdMember {
	s.made++
	m := &etcdMember{Member: must(members.NewMember(etcd(s.t), s.home, "http", fmt.Sprint("m", s.made)))}
	m.Arguments = append(m.Arguments, s.flags...)
	m.client = newClientWith(s.t, clientv3.Config{Endpoints: []string{m.URL()}, Logger: quiet})
	s.t.Cleanup((&cluster{&members.Cluster{Members: []*members.Member{m.Member}}, s.t}).end)
	return m
}

// bootstrap starts a new cluster, from a snapshot unless that is "".
func (s *scenario) bootstrap(snapshot string) {
	var all []string
	s.started, s.term = nil, 0
	for range 1 + 2*s.random.IntN(2) {
		m := s.newMember()
		s.started, all = append(s.started, m), append(all, m.Name+"="+m.PeerURL())
	}
	s.t.Log("a new cluster:", all)
	for _, m := range s.started {
		m.Set("--initial-cluster", strings.Join(all, ","))
		m.Set("--initial-cluster-token", s.home)
		if snapshot != "" {
			run(s.t, restoreTool(s.t), append([]string{"snapshot", "restore", snapshot}, founding(m.Member)...)...)
		}
		check(s.t, m.Start())
	}
	for _, m := range s.started {
		check(s.t, m.Ready())
	}
	s.settle()
}

// restoreTool is that of the release if it is beside the server: etcdctl 3.4 leaves the former members in the file.
func restoreTool(t *testing.T) string {
	for _, name := range []string{"etcdutl", "etcdctl"} {
		tool := filepath.Join(filepath.Dir(etcd(t)), name)
		if _, err := os.Stat(tool); err == nil {
			return tool
		}
	}
	return etcdutl(t)
}

func (s *scenario) restore() {
	s.t.Log("restore")
	saved := filepath.Join(s.t.TempDir(), "saved.db")
	etcdctl(s.t, []string{s.voters()[0].URL()}, "", "snapshot", "save", saved)
	for _, m := range s.started {
		m.Kill()
	}
	s.bootstrap(saved)
}

func (s *scenario) write() {
	s.t.Log("write")
	at := connectTo(s.t, s.oneOf(s.voters()).Member)
	for range 40 {
		request := s.next()
		s.try(func(ctx context.Context, _ *clientv3.Client) {
			if answer, err := at.ask(ctx, request); err == nil {
				s.learn(request, answer)
			}
		})
	}
}

func (s *scenario) changeUsers() {
	s.t.Log("change users")
	for range 8 {
		user, role := string(s.pick("ann", "bob")), string(s.pick("reader", "writer"))
		password, key, kind := fmt.Sprint(s.random.Uint32()), string(s.pick("a", "b")), s.random.IntN(9)
		s.try(func(ctx context.Context, client *clientv3.Client) {
			switch kind {
			case 0, 1:
				if _, err := client.UserAdd(ctx, user, password); err == nil {
					s.passwords[user] = password
				}
			case 2:
				if _, err := client.UserChangePassword(ctx, user, password); err == nil {
					s.passwords[user] = password
				}
			case 3:
				_, _ = client.UserDelete(ctx, user)
			case 4, 5:
				_, _ = client.RoleAdd(ctx, role)
			case 6:
				_, _ = client.UserGrantRole(ctx, user, role)
			case 7:
				_, _ = client.RoleGrantPermission(ctx, role, key, "", clientv3.PermissionType(clientv3.PermRead))
			default:
				_, _ = client.RoleDelete(ctx, role)
			}
		})
	}
}

func (s *scenario) alarm() {
	request := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: s.oneOf(s.started).id, Alarm: pb.AlarmType_NOSPACE}
	send := func(ctx context.Context, client *clientv3.Client) {
		_, err := pb.NewMaintenanceClient(client.ActiveConnection()).Alarm(ctx, request)
		s.t.Log("alarm:", request.Action, err)
	}
	s.try(send)
	s.write()
	if !s.chance(3) {
		request.Action = pb.AlarmRequest_DEACTIVATE
		s.try(send)
	}
}

// grow adds a voter or a learner, and starts it.
func (s *scenario) grow() {
	if len(s.started) == scenarioMembers {
		return
	}
	m := s.newMember()
	m.isLearner = !s.chance(4)
	var added *clientv3.MemberAddResponse
	var err error
	s.try(func(ctx context.Context, client *clientv3.Client) {
		if m.isLearner {
			added, err = client.MemberAddAsLearner(ctx, []string{m.PeerURL()})
		} else {
			added, err = client.MemberAdd(ctx, []string{m.PeerURL()})
		}
	})
	s.t.Log("add", m.Name, "as a learner:", m.isLearner, err)
	if err != nil {
		return
	}
	// The newcomer asks any member for the list, so all must have it.
	for _, other := range s.started {
		s.retry(other.Name+" knows of it", func(context.Context) error { return knowsPeer(other.Member, m.PeerURL()) })
	}
	var all []string
	for at, listed := range added.Members {
		name := fmt.Sprint("other", at)
		if listed.ID == added.Member.ID {
			name = m.Name
		}
		all = append(all, name+"="+listed.PeerURLs[0])
	}
	m.Set("--initial-cluster", strings.Join(all, ","))
	m.Set("--initial-cluster-state", "existing")
	m.id, s.started = added.Member.ID, append(s.started, m)
	check(s.t, m.Start())
	check(s.t, m.Ready())
	if s.chance(2) {
		s.promote()
	}
}

// knowsPeer fails unless a member lists this URL at its peer port, where learners answer, too.
func knowsPeer(m *members.Member, url string) error {
	answer, err := (&http.Client{Timeout: attemptTimeout}).Get(m.PeerURL() + "/members")
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	list, err := io.ReadAll(answer.Body)
	if err == nil && !strings.Contains(string(list), strconv.Quote(url)) {
		err = fmt.Errorf("it lists %s", list)
	}
	return err
}

func (s *scenario) promote() {
	at := slices.IndexFunc(s.started, func(m *etcdMember) bool { return m.isLearner })
	if at < 0 {
		return
	}
	m := s.started[at]
	s.t.Log("promote", m.Name)
	s.retry("the promotion", func(ctx context.Context) error {
		_, err := s.voters()[0].client.MemberPromote(ctx, m.id)
		if err != nil && strings.Contains(err.Error(), "can only promote a learner member") && !strings.Contains(err.Error(), "in sync") {
			// An earlier attempt has succeeded, or an update has made etcd list it as a voter.
			return nil
		}
		m.isLearner = err != nil
		return err
	})
}

// proposeInvalidChange asks for what etcd refuses only once it is in the log; or adds a learner that never starts.
func (s *scenario) proposeInvalidChange() {
	one, other, kind := s.oneOf(s.voters()), s.oneOf(s.started), s.random.IntN(5)
	unused := []string{s.newMember().PeerURL()}
	s.try(func(ctx context.Context, client *clientv3.Client) {
		var err error
		switch kind {
		case 0:
			_, err = client.MemberAdd(ctx, []string{other.PeerURL()})
		case 1:
			_, err = client.MemberAddAsLearner(ctx, []string{other.PeerURL()})
		case 2:
			_, err = client.MemberAddAsLearner(ctx, unused)
		case 3:
			_, err = client.MemberUpdate(ctx, one.id, []string{other.PeerURL()})
		default:
			_, err = client.MemberRemove(ctx, 1)
		}
		s.t.Log("invalid change", kind, err)
	})
}

// update gives a member the peer URL that it has.
func (s *scenario) update() {
	m := s.oneOf(s.started)
	s.try(func(ctx context.Context, client *clientv3.Client) {
		_, err := client.MemberUpdate(ctx, m.id, []string{m.PeerURL()})
		s.t.Log("update", m.Name, err)
	})
}

func (s *scenario) remove() {
	m := s.oneOf(s.started)
	if !m.isLearner && len(s.voters()) == 1 {
		return
	}
	s.t.Log("remove", m.Name)
	s.started = slices.DeleteFunc(s.started, func(it *etcdMember) bool { return it == m })
	s.retry("the removal", func(ctx context.Context) error {
		_, err := s.voters()[0].client.MemberRemove(ctx, m.id)
		if err != nil && strings.Contains(err.Error(), "member not found") {
			return nil
		}
		return err
	})
	m.Kill()
}

// kill restarts a member, which misses some writes if the others can do without it.
func (s *scenario) kill() {
	m := s.oneOf(s.started)
	s.t.Log("kill", m.Name)
	m.Kill()
	if m.isLearner || len(s.voters()) > 1 {
		s.settle()
		s.write()
	}
	check(s.t, m.Start())
	check(s.t, m.Ready())
}

// end leaves a member behind if it can, and ends all right after a last change.
func (s *scenario) end() {
	if voters := s.voters(); len(voters) > 2 && !s.chance(3) {
		behind := s.oneOf(voters)
		s.t.Log(behind.Name, "stays behind")
		behind.Kill()
		s.settle()
		s.write()
	}
	s.changeUsers()
	s.settle()
	switch s.random.IntN(4) {
	case 0:
		s.t.Log("enable authentication")
		s.try(func(ctx context.Context, client *clientv3.Client) { must(client.AuthEnable(ctx)) })
	case 1, 2:
		s.proposeInvalidChange()
	}
	isGraceful := s.chance(5)
	s.t.Log("the end is graceful:", isGraceful)
	for _, m := range s.started {
		if isGraceful && m.Process != nil {
			m.Process.Stop()
		}
		m.Kill()
	}
}
