// Command gray measures one row of docs/reference/benchmarks/gray-failures.md.
//
// It prints a fault as a row of a Markdown table, and other scenarios in the format of members.PrintRow. Any error is
// fatal: benches/gray-failures.sh runs the program in new network and mount namespaces, and thaws the disks afterwards.
package main

import (
	"cmp"
	"flag"
	"fmt"
	"log"
	"maps"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

var (
	list     = flag.Bool("list", false, "print the names of the rows")
	server   = flag.String("server", "", "Orrery's binary")
	etcd     = flag.String("etcd", "", "etcd's binary; without it, only Orrery is measured")
	dir      = flag.String("dir", "", "an empty directory for disks and namespaces")
	logs     = flag.String("logs", "", "the directory for the members' logs, instead of -dir")
	loadTime = flag.Duration("load-time", 10*time.Minute, "the duration of the saturating load")
)

// scenarios are the rows that run only on Orrery.
var scenarios = map[string]func(*cluster){
	"apply-hung": hangApply,
	"overload":   func(c *cluster) { overload(c, *loadTime) },
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	var names []string
	for _, f := range faults {
		names = append(names, f.name)
	}
	names = append(names, slices.Sorted(maps.Keys(scenarios))...)
	if *list {
		fmt.Println(strings.Join(names, "\n"))
		return
	}
	name := flag.Arg(0)
	if !slices.Contains(names, name) || *server == "" || *dir == "" {
		log.Fatal("usage: gray -server BINARY -dir DIR [FLAG...] ROW")
	}
	log.SetPrefix(name + ": ")
	n, logPrefix := newNetwork(*dir), filepath.Join(cmp.Or(*logs, *dir), name)
	orrery := prepareCluster(*server, n, logPrefix+"-orrery")
	if scenario, found := scenarios[name]; found {
		scenario(orrery)
		return
	}
	f := faults[slices.Index(names, name)]
	ours := f.run(orrery)
	log.Print(ours.details())
	cells := ours.cells()
	if *etcd != "" {
		theirs := f.run(prepareCluster(*etcd, n, logPrefix+"-etcd"))
		log.Print(theirs.details())
		for at, cell := range theirs.cells() {
			cells[at] += " / " + cell
		}
	}
	fmt.Printf("| %s | %s | %s |\n", name, strings.Join(cells, " | "), f.verdict(ours))
}

// run executes a program with this standard input.
func run(input, program string, arguments ...string) {
	command := exec.Command(program, arguments...)
	command.Stdin = strings.NewReader(input + "\n")
	if output, err := command.CombinedOutput(); err != nil {
		log.Fatalf("%v: %v\n%s", command, err, output)
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
