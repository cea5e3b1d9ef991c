package plane

import "orrery.invalid/tests/members"

// Usage of each member; the CPU is that of all its processes.
func (m *Members) Usage() []members.Usage {
	usages := make([]members.Usage, len(m.list))
	for i, one := range m.list {
		// One that is down uses nothing.
		usages[i], _ = one.Process.Usage()
		usages[i].CPU += one.spent
	}
	return usages
}
