// Command gray measures one row of docs/reference/benchmarks/gray-failures.md or wan.md.
//
// Any error is fatal. `make bench` runs the program in new network and mount namespaces.
package main

import (
	"cmp"
	"flag"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"orrery.invalid/tests/output"
)

var (
	list     = flag.Bool("list", false, "print the names of the rows")
	server   = flag.String("server", "", "Orrery's binary")
	etcd     = flag.String("etcd", "", "etcd's binary; without it, only Orrery is measured")
	logs     = flag.String("logs", "", "the directory that keeps the members' logs")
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
	// head names the row's name and the cells of compare.
	head []string
}

func allRows() (rows []row) {
	if *page == "wan" {
		return wanRows()
	}
	for _, f := range faults {
		rows = append(rows, row{name: f.name, compare: f.run, head: faultHead})
	}
	rows = append(rows, row{name: "apply-hung", scenario: hangApply},
		row{name: "overload", scenario: func(c *cluster) { overload(c, cmp.Or(*loadTime, 10*time.Minute)) }})
	for _, f := range kubernetesFaults {
		rows = append(rows, row{name: f.name, compare: f.runKubernetes, head: kubernetesHead})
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
	if at < 0 || *server == "" {
		log.Fatalf("usage: gray -server BINARY [FLAG...] ROW; the row %q is not in the output of -list", flag.Arg(0))
	}
	// A failure keeps it, with the members' logs.
	dir := must(os.MkdirTemp("", "orrery-gray-"))
	rows[at].run(dir)
	check(os.RemoveAll(dir))
}

func (r row) run(dir string) {
	log.SetPrefix(r.name + ": ")
	logs := must(filepath.Abs(cmp.Or(*logs, dir)))
	check(os.MkdirAll(logs, 0o755))
	n, logPrefix := newNetwork(dir), filepath.Join(logs, r.name)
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
	var table output.Table
	table.Row(slices.Concat(r.head, []string{"verdict"})...)
	table.Row(slices.Concat([]string{r.name}, cells, []string{verdict})...)
	table.Print(os.Stdout)
}

// run executes a program.
func run(program string, arguments ...string) {
	command := exec.Command(program, arguments...)
	if text, err := command.CombinedOutput(); err != nil {
		log.Fatalf("%v: %v\n%s", command, err, text)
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
