package main

import (
	"sync"

	"orrery.invalid/tests/members"
)

type impairment = members.Impairment

var down = impairment{LossPercent: 100}

// network has a namespace for each member. This process's namespace routes between them and holds the clients.
type network struct {
	// dir holds the members' data.
	dir      string
	injector *members.Injector
	hosts    []members.Host

	mutex sync.Mutex
	links [][]impairment
}

// newNetwork configures the current network namespace, which must be new.
func newNetwork(dir string) *network {
	n := &network{dir: dir, injector: must(members.StartInjector())}
	n.hosts = must(n.injector.CreateHosts(size))
	for range size {
		n.links = append(n.links, make([]impairment, size))
	}
	return n
}

// change calls update for each direction of each link, and then applies the changes together.
func (n *network) change(update func(from, to int, link *impairment)) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	for from := range size {
		for to := range size {
			update(from, to, &n.links[from][to])
		}
	}
	check(n.injector.SetLinks(n.links))
}

// impair changes the links that isAffected selects.
func (n *network) impair(how impairment, isAffected func(from, to int) bool) {
	n.change(func(from, to int, link *impairment) {
		if isAffected(from, to) {
			*link = how
		}
	})
}

// impairMember changes both directions of all links of a member.
func (n *network) impairMember(member int, how impairment) {
	n.impair(how, func(from, to int) bool { return from == member || to == member })
}

func (n *network) heal() { n.impair(impairment{}, func(int, int) bool { return true }) }
