package plane

import (
	"fmt"

	"orrery.invalid/tests/members"
)

func loopback(port int) string { return fmt.Sprintf("%s:%d", members.Loopback, port) }

// freePort is nobody else's until this program ends: what was killed comes back on it.
func freePort() (int, error) {
	port, err := members.Reserve()
	return port.Number, err
}
