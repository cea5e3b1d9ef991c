// Command gray measures one row of docs/reference/benchmarks/gray-failures.md or wan.md.
//
// It prints a fault as a row of a Markdown table, and other scenarios in the format of members.PrintRow. Any error is
// fatal: benches/gray-failures.sh runs the program in new network and mount namespaces, and thaws the disks afterwards.
package main

import (
	"cmp"
	"flag"
	"fmt"
	"log"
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
	loadTime = flag.Duration("load-time", 0, "the duration of the rows overload and packet-loss, instead of the page's")
	page     = flag.String("page", "gray-failures", "the page whose rows are meant: gray-failures or wan")
	rounds   = flag.Int("rounds", 20, "how often a region is lost")

	kubernetesBinaries = flag.String("kubernetes", "", "the directory of Kubernetes' programs, for the rows that need them")
)

// row has one of two kinds: compare runs on both servers, and scenario only on Orrery.
type row struct {
	name     string
	compare  func(*cluster) (cells []string, verdict string)
	scenario func(*cluster)
}

func allRows() (rows []row) {
	if *page == "wan" {
		return wanRows()
	}
	for _, f := range faults {
		rows = append(rows, row{name: f.name, compare: f.run})
	}
	rows = append(rows, row{name: "apply-hung", scenario: hangApply},
		row{name: "overload", scenario: func(c *cluster) { overload(c, cmp.Or(*loadTime, 10*time.Minute)) }})
	for _, f := range kubernetesFaults {
		rows = append(rows, row{name: f.name, compare: f.runKubernetes})
	}
	return rows
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	rows := allRows()
	if *list {
		for _, r := range rows {
			fmt.Println(r.name)
		}
		return
	}
	at := slices.IndexFunc(rows, func(r row) bool { return r.name == flag.Arg(0) })
	if at < 0 || *server == "" || *dir == "" {
		log.Fatal("usage: gray -server BINARY -dir DIR [FLAG...] ROW")
	}
	rows[at].run()
}

func (r row) run() {
	log.SetPrefix(r.name + ": ")
	n, logPrefix := newNetwork(*dir), filepath.Join(cmp.Or(*logs, *dir), r.name)
	orrery := prepareCluster(*server, n, logPrefix+"-orrery")
	if r.scenario != nil {
		r.scenario(orrery)
		return
	}
	cells, verdict := r.compare(orrery)
	if *etcd != "" {
		theirs, _ := r.compare(prepareCluster(*etcd, n, logPrefix+"-etcd"))
		for at, cell := range theirs {
			cells[at] += " / " + cell
		}
	}
	fmt.Printf("| %s | %s | %s |\n", r.name, strings.Join(cells, " | "), verdict)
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
