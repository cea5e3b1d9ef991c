package interop

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"orrery.invalid/tests/members"
)

const tookItsPlace = "finished joining the cluster"

// prepareHealing is three members, and the flags by which they admit and replace others at once.
func prepareHealing(t *testing.T) (*cluster, []string) {
	token := "--join-token-file=" + must(members.WriteSecret(t.TempDir(), "token"))
	return prepareCluster(t, orrery(t), "http", 3), []string{token, "--join-replace-interval=0s", "--scrub-interval=1s"}
}

// voters are the names of all members, none of which may be a learner.
func voters(t *testing.T, client *clientv3.Client) string {
	var names []string
	for _, member := range must(client.MemberList(deadline(t))).Members {
		expect(t, member.Name+" is a learner", member.IsLearner, false)
		names = append(names, member.Name)
	}
	slices.Sort(names)
	return strings.Join(names, " ")
}

func TestMembersWhoseDataIsLostOrDamagedComeBackByThemselves(t *testing.T) {
	t.Parallel()
	c, flags := prepareHealing(t)
	c.Members[1].Set("--wal-dir", t.TempDir())
	check(t, c.StartHealing(flags...))
	ctx := deadline(t)
	for round, mishap := range []func(m *members.Member, dir string){
		func(_ *members.Member, dir string) { check(t, os.RemoveAll(dir)) },
		func(m *members.Member, _ string) { check(t, m.Spoil(false, 1)) },
		func(m *members.Member, dir string) {
			m.Kill()
			check(t, os.WriteFile(filepath.Join(dir, "member/state/CURRENT"), []byte("rubbish"), 0o600))
			check(t, m.Start())
		},
	} {
		m := c.Members[round]
		client := newClient(t, m.URL())
		id := must(client.Put(ctx, fmt.Sprint("k", round), members.Spoilable)).Header.MemberId
		logged := func() bool {
			return bytes.Contains(must(os.ReadFile(must(filepath.Glob(m.Argument("--data-dir") + "/member/log/*.log"))[0])), []byte(members.Spoilable))
		}
		eventually(t, "it is on the disk", logged)
		mishap(m, m.Argument("--data-dir"))
		logs(t, m, tookItsPlace)
		found := must(newClient(t, m.URL()).Get(ctx, "k", clientv3.WithPrefix()))
		expect(t, "keys", found.Count, int64(round+1))
		expect(t, "it has its old id", found.Header.MemberId == id, false)
		expect(t, "voters", voters(t, client), "m0 m1 m2")
		expect(t, "alarms", len(must(client.AlarmList(ctx)).Alarms), 0)
	}
	expect(t, "what is set aside", len(must(filepath.Glob(c.Members[2].Argument("--data-dir")+"/damaged-*/member/log/*.log"))), 1)
}

func TestAMemberThatFailsForWantOfItsDirectoryComesBack(t *testing.T) {
	t.Parallel()
	c, flags := prepareHealing(t)
	check(t, c.StartHealing(append(flags, "--snapshot-count=5")...))
	// So it is not allowed to leave before it has failed.
	c.Members[2].Kill()
	m, client := c.Members[0], newClient(t, c.Members[1].URL())
	must(client.Put(deadline(t), "kept", "v"))
	check(t, os.RemoveAll(m.Argument("--data-dir")))
	eventually(t, "it fails", func() bool {
		// The put hangs once the member has failed, and its outcome does not matter.
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, _ = client.Put(ctx, "k", "v")
		return m.Logged("member stopped on a fatal error") > 0
	})
	logs(t, m, "joining as a new member")
	c.restart(2)
	logs(t, m, tookItsPlace)
	expect(t, "keys", must(newClient(t, m.URL()).Get(deadline(t), "kept")).Count, int64(1))
}

func TestAMemberThatStoresSomethingElseIsOutvotedOnlyByAMajority(t *testing.T) {
	t.Parallel()
	c, flags := prepareHealing(t)
	odd := c.Members[0]
	odd.Environment = []string{"FAILPOINTS=value-changed=1*return"}
	check(t, c.StartHealing(append(flags, "--snapshot-count=5", "--snapshot-catchup-entries=1")...))
	if !hasFailpoints(t, odd) {
		t.Skip("this build cannot be broken")
	}
	c.Members[2].Kill()
	client, ctx := newClient(t, c.Members[1].URL()), deadline(t)
	must(client.Put(ctx, "/registry/pods/a/b", "to be changed"))
	for _, m := range c.Members[:2] {
		logs(t, m, "no majority agrees, in /registry/pods/")
		contains(t, page(t, m.URL()+"/metrics"), "orrery_member_damaged 1")
	}
	must(client.Put(ctx, "writes", "go on"))
	expect(t, "data that was set aside", matches(odd, "damaged-*"), 0)

	c.restart(2)
	logs(t, odd, "differs from that of the majority in /registry/pods/")
	logs(t, odd, tookItsPlace)
	expect(t, "data that was set aside by the majority's vote", matches(odd, "damaged-*"), 1)
	expect(t, "its value", string(must(newClient(t, odd.URL()).Get(ctx, "/registry/pods/a/b", clientv3.WithSerializable())).Kvs[0].Value), "to be changed")
	eventually(t, "the other one is cleared", func() bool {
		return strings.Contains(page(t, c.Members[1].URL()+"/metrics"), "orrery_member_damaged 0")
	})
}

func TestWhoMayJoinAndWhosePlaceItTakes(t *testing.T) {
	t.Parallel()
	c, flags := prepareHealing(t)
	for _, m := range c.Members {
		m.Set("--zone", m.Name)
	}
	// A member that only pauses must not be replaced.
	flags = append(flags, "--region=r", "--join-replace-after=8s")
	newcomer := func(name string, more ...string) *members.Member {
		m := must(members.NewMember(orrery(t), t.TempDir(), "http", name))
		m.Arguments = slices.Concat(m.Arguments, flags, []string{c.JoinFlag()}, more)
		t.Cleanup(func() { m.Kill(); m.Client.Close(); m.Peer.Close() })
		check(t, m.Start())
		return m
	}
	early := newcomer("early")
	expect(t, "it has founded a cluster", strings.Contains(logs(t, early, "waiting to join"), members.ReadyLine), false)
	check(t, c.Start(flags...))
	logs(t, early, tookItsPlace)
	logs(t, newcomer("stranger", "--join-token-file="+must(members.WriteSecret(t.TempDir(), "other"))), "does not match the members' token")
	logs(t, newcomer("m0"), "has the same name or peer URL, and is still active")
	c.Members[2].Kill()
	logs(t, newcomer("heir", "--zone=m2"), tookItsPlace)
	expect(t, "voters", voters(t, newClient(t, c.Members[0].URL())), "early heir m0 m1")
}

func TestAPeerCertificateJoinsOnlyWhereThatIsPermitted(t *testing.T) {
	t.Parallel()
	authority := must(members.NewAuthority(t.TempDir()))
	c := must(authority.StartCluster(orrery(t), t.TempDir(), 3, must(authority.Issue("client"))))
	t.Cleanup(c.End)
	m, contacted := c.Members[0], c.Members[1]
	m.Kill()
	check(t, os.RemoveAll(m.Argument("--data-dir")))
	m.Arguments = append(m.Arguments, c.JoinFlag())
	check(t, m.Start())
	logs(t, m, "rejects all joins")

	restartWith := func(flag string) {
		contacted.Kill()
		contacted.Arguments = append(contacted.Arguments, flag)
		check(t, contacted.Start())
	}
	// The authority signs for clients too.
	restartWith(c.JoinFlag())
	logs(t, m, "may pass as a peer's")
	restartWith("--peer-cert-allowed-hostname=127.0.0.1")
	logs(t, m, tookItsPlace)
}

func TestAJoinTokenCountsBesideAPeerCA(t *testing.T) {
	t.Parallel()
	authority := must(members.NewAuthority(t.TempDir()))
	token := func() string { return must(members.WriteSecret(t.TempDir(), "token")) }
	c := must(authority.StartCluster(orrery(t), t.TempDir(), 3, must(authority.Issue("client"))))
	t.Cleanup(c.End)
	for _, m := range c.Members {
		m.Kill()
	}
	check(t, c.Start("--join-token-file="+token()))
	m := c.Members[0]
	m.Kill()
	check(t, os.RemoveAll(m.Argument("--data-dir")))
	m.Arguments = append(m.Arguments, c.JoinFlag())
	m.Set("--join-token-file", token())
	check(t, m.Start())
	logs(t, m, "does not match the members' token")
}
