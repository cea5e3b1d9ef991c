package interop

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"orrery.invalid/tests/members"
)

// How long a token lives, where a test waits for its end.
const tokenTTL = 4

// onEach runs a test on the server under test and on etcd, which proves the test itself, beside each
// other: it is the last thing that its caller does.
func onEach(t *testing.T, test func(t *testing.T, binary string)) {
	for name, variable := range map[string]string{"orrery": "ORRERY_BIN", "etcd": "ETCD"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			binary := os.Getenv(variable)
			if binary == "" {
				t.Skip(variable + " names no server")
			}
			test(t, binary)
		})
	}
}

// For members whose leader is to stay: with the default of a second, a pause of the machine ends its time.
const steady = "--election-timeout=5000"

// secure is three members that want certificates of clients and of each other, with authentication
// on: root may do everything, app what is below app/.
type secure struct {
	*cluster
	authority *members.Authority
	root      *clientv3.Client
}

func startSecure(t *testing.T, binary string, flags ...string) secure {
	t.Helper()
	c := prepareCluster(t, binary, "https", 3)
	s := secure{cluster: c, authority: newAuthority(t)}
	served := must(s.authority.Issue("member"))
	c.TLS = clientTLS(s.authority, "")
	check(t, c.Start(append(flags, s.authority.MemberFlags(served)...)...))
	s.enableAuth(t)
	s.root = s.as(t, "root")
	return s
}

func newAuthority(t *testing.T) *members.Authority {
	t.Helper()
	return must(members.NewAuthority(t.TempDir()))
}

// clientTLS shows members a certificate with that common name, which may be empty.
func clientTLS(authority *members.Authority, name string) *tls.Config {
	shown := must(authority.Sign("client-"+name, &x509.Certificate{
		Subject:     pkix.Name{CommonName: name},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}))
	return must(authority.ClientTLS(shown))
}

func (s secure) enableAuth(t *testing.T) {
	t.Helper()
	ctx, client := deadline(t), newClientWith(t, clientv3.Config{Endpoints: s.Endpoints(), TLS: s.TLS})
	for _, user := range []string{"root", "app"} {
		_, err := client.UserAdd(ctx, user, password(user))
		check(t, err)
		_, err = client.RoleAdd(ctx, user)
		check(t, err)
		_, err = client.UserGrantRole(ctx, user, user)
		check(t, err)
	}
	_, err := client.RoleGrantPermission(ctx, "app", "app/", clientv3.GetPrefixRangeEnd("app/"),
		clientv3.PermissionType(clientv3.PermReadWrite))
	check(t, err)
	_, err = client.AuthEnable(ctx)
	check(t, err)
}

func password(user string) string { return "password of " + user }

// as is a client of all members that comes in as a user.
func (s secure) as(t *testing.T, user string) *clientv3.Client {
	t.Helper()
	return newClientWith(t, clientv3.Config{
		Endpoints: s.Endpoints(), TLS: s.TLS, Username: user, Password: password(user),
	})
}

// with is a client that shows these certificates, and gives no name otherwise.
func (s secure) with(t *testing.T, shown *tls.Config) *clientv3.Client {
	t.Helper()
	return newClientWith(t, clientv3.Config{Endpoints: s.Endpoints(), TLS: shown})
}

// watch opens a watch of this user's; first is its first answer: that it was created, or why not.
//
// clientv3 gets a token for each stream that it opens, from any member, and may open the stream at
// another. Ours wait until the token has reached them; etcd's refuse it, so there it is done again.
func (s secure) watch(
	ctx context.Context, user *clientv3.Client, key string, options ...clientv3.OpOption,
) (first clientv3.WatchResponse, watch clientv3.WatchChan) {
	for {
		watch = user.Watch(ctx, key, append(options, clientv3.WithCreatedNotify())...)
		first = <-watch
		if !s.forgets(first.Err()) {
			return first, watch
		}
	}
}

// forgets tells whether this is etcd, which may say so of a token that was given by another member.
func (s secure) forgets(err error) bool {
	// A watch that is refused wraps the text in an error of its own.
	return s.Members[0].Path == os.Getenv("ETCD") &&
		strings.Contains(said(err), rpctypes.ErrorDesc(rpctypes.ErrGRPCInvalidAuthToken))
}

// said is what a call ended with: nothing, or the code and the text.
func said(err error) string {
	if err == nil {
		return ""
	}
	if known, is := err.(rpctypes.EtcdError); is {
		return fmt.Sprintf("%v: %s", known.Code(), known.Error())
	}
	answer := status.Convert(err)
	return fmt.Sprintf("%v: %s", answer.Code(), answer.Message())
}

const (
	denied = "PermissionDenied: etcdserver: permission denied"
	ended  = "Unauthenticated: etcdserver: invalid auth token"
)

func TestAUserDoesWhatItMayOnASecureCluster(t *testing.T) {
	t.Parallel()
	onEach(t, func(t *testing.T, binary string) {
		s := startSecure(t, binary, steady)
		ctx, app := deadline(t), s.as(t, "app")
		_, err := s.root.Put(ctx, "other/a", "root's")
		check(t, err)

		_, err = app.Put(ctx, "app/a", "1")
		check(t, err)
		_, err = app.Put(ctx, "app/b", "2")
		check(t, err)
		found, err := app.Get(ctx, "app/", clientv3.WithPrefix())
		check(t, err)
		expect(t, "found", found.Count, int64(2))
		txn, err := app.Txn(ctx).If(clientv3.Compare(clientv3.Value("app/a"), "=", "1")).
			Then(clientv3.OpPut("app/a", "3"), clientv3.OpDelete("app/b"), clientv3.OpGet("app/a")).
			Commit()
		check(t, err)
		expect(t, "swapped", txn.Succeeded, true)
		value := string(txn.Responses[2].GetResponseRange().Kvs[0].Value)
		expect(t, "value", value, "3")

		granted, err := app.Grant(ctx, longTTL)
		check(t, err)
		_, err = app.Put(ctx, "app/leased", "", clientv3.WithLease(granted.ID))
		check(t, err)
		answers, err := app.KeepAlive(ctx, granted.ID)
		check(t, err)
		expect(t, "renewed", (<-answers).TTL, int64(longTTL))
		left, err := app.TimeToLive(ctx, granted.ID, clientv3.WithAttachedKeys())
		check(t, err)
		expect(t, "keys", len(left.Keys), 1)
		_, err = app.Revoke(ctx, granted.ID)
		check(t, err)

		created, watch := s.watch(ctx, app, "app/", clientv3.WithPrefix(), clientv3.WithRev(1))
		check(t, created.Err())
		expect(t, "first event", string((<-watch).Events[0].Kv.Key), "app/a")

		members, err := app.MemberList(ctx)
		check(t, err)
		expect(t, "members", len(members.Members), 3)
		for _, endpoint := range s.Endpoints() {
			status, err := app.Status(ctx, endpoint)
			check(t, err)
			expect(t, "errors of "+endpoint, len(status.Errors), 0)
		}
		enabled, err := app.AuthStatus(ctx)
		check(t, err)
		expect(t, "enabled", enabled.Enabled, true)
	})
}

func TestLocksAndElectionsOfAUserOnASecureCluster(t *testing.T) {
	t.Parallel()
	onEach(t, func(t *testing.T, binary string) {
		s := startSecure(t, binary, steady)
		ctx := deadline(t)
		session := func() *concurrency.Session {
			app := s.as(t, "app")
			// The stream on which it then waits for the others.
			created, _ := s.watch(ctx, app, "app/")
			check(t, created.Err())
			session, err := concurrency.NewSession(app, concurrency.WithTTL(longTTL))
			check(t, err)
			t.Cleanup(func() { session.Close() })
			return session
		}
		one, other := session(), session()
		held := concurrency.NewMutex(one, "app/lock")
		check(t, held.Lock(ctx))
		waits := concurrency.NewMutex(other, "app/lock")
		expect(t, "try", waits.TryLock(ctx), concurrency.ErrLocked)
		check(t, held.Unlock(ctx))
		check(t, waits.Lock(ctx))
		expect(t, "a lock elsewhere", said(concurrency.NewMutex(one, "other/lock").Lock(ctx)), denied)

		election := concurrency.NewElection(one, "app/election")
		check(t, election.Campaign(ctx, "one"))
		won := make(chan error)
		successor := concurrency.NewElection(other, "app/election")
		go func() { won <- successor.Campaign(ctx, "other") }()
		check(t, election.Resign(ctx))
		check(t, <-won)
		leader, err := successor.Leader(ctx)
		check(t, err)
		expect(t, "leader", string(leader.Kvs[0].Value), "other")
		elsewhere := concurrency.NewElection(one, "other/election")
		expect(t, "an election elsewhere", said(elsewhere.Campaign(ctx, "one")), denied)
	})
}

// Each of the calls that a user without the root role is refused, and what clientv3 makes of it.
func TestAUserIsDeniedWhatItMayNot(t *testing.T) {
	t.Parallel()
	onEach(t, func(t *testing.T, binary string) {
		s := startSecure(t, binary, steady)
		ctx, app := deadline(t), s.as(t, "app")
		rooted, err := s.root.Grant(ctx, longTTL)
		check(t, err)
		_, err = s.root.Put(ctx, "other/a", "root's", clientv3.WithLease(rooted.ID))
		check(t, err)
		endpoint := s.Endpoints()[0]
		refused := func(what, want string, err error) {
			t.Helper()
			expect(t, what, said(err), want)
		}
		_, err = app.Put(ctx, "other/a", "")
		refused("put", denied, err)
		_, err = app.Get(ctx, "other/a")
		refused("get", denied, err)
		_, err = app.Get(ctx, "other/a", clientv3.WithSerializable())
		refused("serializable get", denied, err)
		_, err = app.Get(ctx, "", clientv3.WithPrefix())
		refused("get of everything", denied, err)
		_, err = app.Delete(ctx, "app/", clientv3.WithFromKey())
		refused("delete beyond", denied, err)
		_, err = app.Txn(ctx).Then(clientv3.OpPut("app/a", ""), clientv3.OpGet("other/a")).Commit()
		refused("txn", denied, err)
		_, err = app.Txn(ctx).If(clientv3.Compare(clientv3.Version("other/a"), ">", 0)).Commit()
		refused("compare", denied, err)
		_, err = app.Put(ctx, "app/a", "", clientv3.WithLease(rooted.ID))
		refused("put with a lease of others' keys", denied, err)
		_, err = app.Revoke(ctx, rooted.ID)
		refused("revoke", denied, err)
		_, err = app.TimeToLive(ctx, rooted.ID, clientv3.WithAttachedKeys())
		refused("keys of a lease", denied, err)
		watched, _ := s.watch(ctx, app, "other/a")
		expect(t, "watch", fmt.Sprint(watched.Canceled, " ", watched.Err()),
			"true rpc error: code = PermissionDenied desc = etcdserver: permission denied")

		_, err = app.MemberAdd(ctx, []string{"http://127.0.0.1:1"})
		refused("member add", denied, err)
		_, err = app.MemberRemove(ctx, 1)
		refused("member remove", denied, err)
		_, err = app.MemberUpdate(ctx, 1, []string{"http://127.0.0.1:1"})
		refused("member update", denied, err)
		_, err = app.MemberPromote(ctx, 1)
		refused("member promote", denied, err)
		_, err = app.AlarmDisarm(ctx, &clientv3.AlarmMember{MemberID: 1, Alarm: pb.AlarmType_NOSPACE})
		refused("alarm disarm", denied, err)
		_, err = app.Defragment(ctx, endpoint)
		refused("defragment", denied, err)
		_, err = app.HashKV(ctx, endpoint, 0)
		refused("hash", denied, err)
		_, err = app.MoveLeader(ctx, 1)
		refused("move leader", denied, err)
		_, err = app.Downgrade(ctx, clientv3.DowngradeValidate, "3.6")
		refused("downgrade", denied, err)
		snapshot, err := app.Snapshot(ctx)
		if err == nil {
			_, err = io.Copy(io.Discard, snapshot)
		}
		refused("snapshot", denied, err)

		_, err = app.UserAdd(ctx, "new", "new")
		refused("user add", denied, err)
		_, err = app.UserList(ctx)
		refused("user list", denied, err)
		_, err = app.UserGet(ctx, "root")
		refused("user get", denied, err)
		_, err = app.UserGet(ctx, "app")
		refused("user get of itself", "", err)
		_, err = app.UserChangePassword(ctx, "app", "new")
		refused("change password", denied, err)
		_, err = app.UserGrantRole(ctx, "app", "root")
		refused("grant role", denied, err)
		_, err = app.RoleGet(ctx, "root")
		refused("role get", denied, err)
		_, err = app.RoleGet(ctx, "app")
		refused("role get of its own", "", err)
		_, err = app.RoleAdd(ctx, "new")
		refused("role add", denied, err)
		_, err = app.RoleDelete(ctx, "app")
		refused("role delete", denied, err)
		_, err = app.AuthDisable(ctx)
		refused("auth disable", denied, err)
	})
}

func TestWhoComesIn(t *testing.T) {
	t.Parallel()
	onEach(t, func(t *testing.T, binary string) {
		s := startSecure(t, binary, steady)
		ctx := deadline(t)
		_, err := clientv3.New(clientv3.Config{
			Endpoints: s.Endpoints(), TLS: s.TLS, Username: "app", Password: "wrong",
			DialTimeout: patience,
		})
		wrong := "InvalidArgument: etcdserver: authentication failed, invalid user ID or password"
		expect(t, "a wrong password", said(err), wrong)
		_, err = clientv3.New(clientv3.Config{
			Endpoints: s.Endpoints(), TLS: s.TLS, Username: "nobody", Password: "wrong",
			DialTimeout: patience,
		})
		expect(t, "an unknown user", said(err), wrong)

		put := func(client *clientv3.Client, key string) string {
			for {
				_, err := client.Put(ctx, key, "")
				// A member of etcd's that has not heard yet that authentication is on hands on no name.
				if s.Members[0].Path != os.Getenv("ETCD") || said(err) != said(rpctypes.ErrUserEmpty) {
					return said(err)
				}
			}
		}
		named := s.with(t, clientTLS(s.authority, "app"))
		expect(t, "a user by its certificate", put(named, "app/a"), "")
		expect(t, "the same elsewhere", put(named, "other/a"), denied)
		stranger := s.with(t, clientTLS(s.authority, "stranger"))
		expect(t, "an unknown name", put(stranger, "app/a"), denied)
		nameless := s.with(t, s.TLS)
		expect(t, "no name", put(nameless, "app/a"), denied)
		token := newClientWith(t, clientv3.Config{
			Endpoints: s.Endpoints(), TLS: clientTLS(s.authority, "stranger"),
			Username: "app", Password: password("app"),
		})
		expect(t, "a token before a certificate", put(token, "app/a"), "")

		for what, shown := range map[string]*tls.Config{
			"no certificate":          s.authority.Trusting(),
			"another's certificate":   clientTLS(newAuthority(t), "app"),
			"no transport encryption": nil,
		} {
			if shown != nil {
				shown.RootCAs = s.authority.Trusting().RootCAs
			}
			client := newClientWith(t, clientv3.Config{
				Endpoints: []string{strings.Replace(s.Endpoints()[0], "https", map[bool]string{
					true: "http", false: "https",
				}[shown == nil], 1)},
				TLS: shown,
			})
			// Unlike clientv3's, this call fails as soon as its connection is rejected.
			_, err := pb.NewKVClient(client.ActiveConnection()).Put(ctx, &pb.PutRequest{Key: []byte("app/a")})
			expect(t, what, status.Code(err), codes.Unavailable)
		}
	})
}

// What a client does not notice of tokens that end: it comes in anew, and its streams go on.
func TestTokensEndAndClientsComeInAnew(t *testing.T) {
	t.Parallel()
	keys := must(os.Getwd()) + "/../fixtures/token/"
	signed := fmt.Sprintf("--auth-token=jwt,sign-method=RS256,ttl=%ds,priv-key=%srsa.key,pub-key=%srsa.pub",
		tokenTTL, keys, keys)
	kinds := map[string]string{
		"simple": fmt.Sprintf("--auth-token-ttl=%d", tokenTTL), "signed": signed,
	}
	for kind, flag := range kinds {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			onEach(t, func(t *testing.T, binary string) { tokensEnd(t, startSecure(t, binary, flag, steady)) })
		})
	}
}

// withFreshToken requires that a call succeeds which logs in and uses its token. It makes the call again only if
// that took so long that the token may have ended.
func withFreshToken(t *testing.T, call func() error) {
	t.Helper()
	var err error
	eventually(t, "a call within the token's TTL", func() bool {
		start := time.Now()
		err = call()
		// The end of a signed token is rounded down to a second.
		return err == nil || time.Since(start) < (tokenTTL-1)*time.Second
	})
	check(t, err)
}

func tokensEnd(t *testing.T, s secure) {
	ctx, app := deadline(t), s.as(t, "app")
	open := func(ctx context.Context, key string, option clientv3.OpOption) (watch clientv3.WatchChan) {
		withFreshToken(t, func() error {
			var created clientv3.WatchResponse
			created, watch = s.watch(ctx, app, key, option)
			return created.Err()
		})
		return watch
	}
	watch := open(ctx, "app/", clientv3.WithPrefix())
	lease, err := app.Grant(ctx, renewedTTL)
	check(t, err)
	answers, err := app.KeepAlive(ctx, lease.ID)
	check(t, err)
	<-answers
	// Presented as it is, the way that a client without a name keeps it.
	var token string
	raw := pb.NewKVClient(s.with(t, s.TLS).ActiveConnection())
	get := func() error {
		_, err := raw.Range(withToken(ctx, token), &pb.RangeRequest{Key: []byte("app/a")})
		return err
	}
	withFreshToken(t, func() error {
		token = must(app.Authenticate(ctx, "app", password("app"))).Token
		return get()
	})

	for round := range 2 {
		// Each use renews a simple token, so its end cannot be polled for. etcd removes such tokens once a second.
		time.Sleep(2 * tokenTTL * time.Second)
		key := fmt.Sprint("app/", round)
		put, err := app.Put(ctx, key, "")
		check(t, err)
		_, err = app.Get(ctx, key, clientv3.WithSerializable())
		check(t, err)
		heard := <-watch
		check(t, heard.Err())
		expect(t, "heard", heard.Events[0].Kv.ModRevision, put.Header.Revision)
		// The stream has the token that it was opened with; what else is watched on it is refused.
		refused := <-app.Watch(ctx, key)
		words := "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
		expect(t, "one more watch", fmt.Sprint(refused.Err()), words)
		// clientv3 opens another stream where the metadata is another.
		other := metadata.AppendToOutgoingContext(ctx, "stream", key)
		again := open(other, key, clientv3.WithRev(put.Header.Revision))
		expect(t, "heard again", string((<-again).Events[0].Kv.Key), key)
	}
	expect(t, "an old token", said(get()), ended)
	// The last of these renewals comes more than the lease's TTL after the end of the stream's first token.
	for range len(answers) + 1 {
		renewed, isOpen := <-answers
		expect(t, "the lease is kept", isOpen && renewed.TTL == renewedTTL, true)
	}
	found, err := app.TimeToLive(ctx, lease.ID)
	check(t, err)
	expect(t, "the lease is there", found.TTL > 0, true)
}

// Whoever leads dies, twice. The client is told of no write that is lost, its watch misses nothing
// and its lease lives; also where the tokens were given by the member that died.
func TestASecureClusterLosesItsLeader(t *testing.T) {
	t.Parallel()
	onEach(t, func(t *testing.T, binary string) {
		s := startSecure(t, binary)
		ctx, app := deadline(t), s.as(t, "app")
		session, err := concurrency.NewSession(app, concurrency.WithTTL(20))
		check(t, err)
		mutex := concurrency.NewMutex(session, "app/lock")
		check(t, mutex.Lock(ctx))
		watch := app.Watch(ctx, "app/w/", clientv3.WithPrefix())
		written := make(map[string]bool)
		write := func(count int) {
			t.Helper()
			for done := 0; done < count; {
				key := fmt.Sprintf("app/w/%05d", len(written))
				try, cancel := context.WithTimeout(ctx, 3*time.Second)
				_, err := app.Put(try, key, "")
				cancel()
				if err == nil {
					written[key] = true
					done++
				} else if ctx.Err() != nil {
					t.Fatal(err)
				} else if code := status.Code(err).String(); strings.Contains(said(err), "denied") {
					t.Fatalf("%s: %v", code, err)
				}
			}
		}
		for range 2 {
			write(50)
			leader := s.leader()
			s.Members[leader].Kill()
			write(50)
			s.restart(leader)
		}
		write(50)
		expect(t, "the session lives", must(app.TimeToLive(ctx, session.Lease())).TTL > 0, true)
		check(t, mutex.Unlock(ctx))
		heard, next := make(map[string]bool), int64(1)
		for len(heard) < len(written) {
			response, open := <-watch
			check(t, ctx.Err())
			// clientv3 ends a watch without a word when it comes to a member that has been started
			// again, and so has forgotten its token; etcd may also say so.
			if !open || s.forgets(response.Err()) {
				watch = app.Watch(ctx, "app/w/", clientv3.WithPrefix(), clientv3.WithRev(next))
				continue
			}
			check(t, response.Err())
			for _, event := range response.Events {
				heard[string(event.Kv.Key)] = true
				next = event.Kv.ModRevision + 1
			}
		}
		for key := range written {
			expect(t, key, heard[key], true)
		}
	})
}

func TestEtcdctlOnASecureCluster(t *testing.T) {
	t.Parallel()
	onEach(t, func(t *testing.T, binary string) {
		s := startSecure(t, binary, steady)
		at, shown := s.Endpoints(), s.authority.Pair("client-")
		ctl := func(user string, arguments ...string) string {
			t.Helper()
			flags := []string{
				"--cacert", s.authority.Bundle(), "--cert", shown.Certificate, "--key", shown.Key,
				"--user", user + ":" + password(user),
			}
			output, _ := printed(command(t, at, "", append(flags, arguments...)...))
			return output
		}
		expect(t, "put", ctl("app", "put", "app/a", "1"), "OK\n")
		expect(t, "get", ctl("app", "get", "app/a"), "app/a\n1\n")
		if printed := ctl("app", "put", "other/a", "1"); !strings.Contains(printed, "permission denied") {
			t.Fatal(printed)
		}
		expect(t, "users", ctl("root", "user", "list"), "app\nroot\n")
		health := ctl("root", "endpoint", "health", "--cluster")
		expect(t, "healthy", strings.Count(health, "is healthy"), 3)
		health = ctl("app", "endpoint", "health", "--cluster")
		expect(t, "healthy for a user", strings.Count(health, "is healthy"), 3)
		saved := filepath.Join(t.TempDir(), "saved.db")
		// A snapshot is of one member.
		at = at[:1]
		if printed := ctl("root", "snapshot", "save", saved); !strings.Contains(printed, "Snapshot saved at "+saved) {
			t.Fatal(printed)
		}
		expect(t, "off", ctl("root", "auth", "disable"), "Authentication Disabled\n")
	})
}

func withToken(ctx context.Context, token string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
}
