// Command ycsb runs the workloads A to F of go-ycsb against Fulcrum and etcd, and prints a Markdown table.
//
// run.sh starts both clusters, and then this command.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"maps"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/magiconair/properties"
	"github.com/pingcap/go-ycsb/pkg/client"
	"github.com/pingcap/go-ycsb/pkg/measurement"
	"github.com/pingcap/go-ycsb/pkg/prop"
	_ "github.com/pingcap/go-ycsb/pkg/workload"
	"github.com/pingcap/go-ycsb/pkg/ycsb"
)

var (
	router    = flag.String("router", "127.0.0.1:7400", "address of Fulcrum's router")
	members   = flag.String("etcd", "127.0.0.1:2379", "addresses of etcd's members, separated by commas")
	workloads = flag.String("workloads", "workloads", "folder of go-ycsb's workload files")
	records   = flag.Int("records", 20_000, "number of records of 1 kB")
	threads   = flag.Int("threads", 64, "number of concurrent callers")
	duration  = flag.Duration("duration", 12*time.Second, "time of each workload in each system")
)

// phase is a row of the table.
type phase struct {
	title, file string
	isLoad      bool
}

// The workloads that insert records come last, as YCSB recommends.
var phases = []phase{
	{"load: inserts", "workloada", true},
	{"A: 50 % reads, 50 % updates", "workloada", false},
	{"B: 95 % reads, 5 % updates", "workloadb", false},
	{"C: reads", "workloadc", false},
	{"F: 50 % reads, 50 % read-modify-writes", "workloadf", false},
	{"D: 95 % reads of new records, 5 % inserts", "workloadd", false},
	{"E: 95 % scans of up to 100 records, 5 % inserts", "workloade", false},
}

// result has go-ycsb's figures for all requests of a phase.
type result struct {
	perSecond, p99Ms float64
}

func main() {
	flag.Parse()
	log.SetFlags(0)
	// go-ycsb prints its progress to standard output.
	table := os.Stdout
	os.Stdout = os.Stderr

	fulcrum, err := openFulcrum(*router)
	if err != nil {
		log.Fatalf("cannot use Fulcrum: %v", err)
	}
	etcd, err := openEtcd(strings.Split(*members, ","))
	if err != nil {
		log.Fatalf("cannot use etcd: %v", err)
	}

	text := "| workload | Fulcrum, requests/s | etcd, requests/s | ratio | Fulcrum, p99 in ms | etcd, p99 in ms |\n"
	text += "| --- | --- | --- | --- | --- | --- |\n"
	for _, each := range phases {
		ours, err := each.run(fulcrum)
		if err != nil {
			log.Fatalf("Fulcrum: %s: %v", each.title, err)
		}
		theirs, err := each.run(etcd)
		if err != nil {
			log.Fatalf("etcd: %s: %v", each.title, err)
		}
		text += fmt.Sprintf("| %s | %.0f | %.0f | %.2f | %.1f | %.1f |\n",
			each.title, ours.perSecond, theirs.perSecond, ours.perSecond/theirs.perSecond, ours.p99Ms, theirs.p99Ms)
	}
	fmt.Fprint(table, text)
}

// settings returns the workload file with the sizes of this run.
func (p phase) settings(report string) (*properties.Properties, error) {
	file, err := properties.LoadFile(filepath.Join(*workloads, p.file), properties.UTF8)
	if err != nil {
		return nil, err
	}

	settings := file.Map()
	maps.Copy(settings, map[string]string{
		prop.DoTransactions: strconv.FormatBool(!p.isLoad),
		prop.RecordCount:    strconv.Itoa(*records),
		prop.ThreadCount:    strconv.Itoa(*threads),
		// The duration ends the run.
		prop.OperationCount: strconv.Itoa(math.MaxInt32),
		// A record is one value, which an update replaces.
		prop.WriteAllFields: "true",
		// This is the length in YCSB. The file of go-ycsb scans only one record.
		prop.MaxScanLength: "100",

		prop.Silence:                  "false",
		prop.LogInterval:              "3600",
		prop.OutputStyle:              "json",
		prop.MeasurementRawOutputFile: report,
	})
	return properties.LoadMap(settings), nil
}

func (p phase) run(target store) (result, error) {
	report, err := os.CreateTemp("", "ycsb")
	if err != nil {
		return result{}, err
	}
	defer os.Remove(report.Name())
	defer report.Close()
	settings, err := p.settings(report.Name())
	if err != nil {
		return result{}, err
	}
	workload, err := ycsb.GetWorkloadCreator("core").Create(settings)
	if err != nil {
		return result{}, err
	}

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	if !p.isLoad {
		time.AfterFunc(*duration, cancel)
	}
	measurement.InitMeasure(settings)
	client.NewClient(settings, workload, client.DbWrapper{DB: binding{target}}).Run(ctx)
	measurement.Output()

	var lines []map[string]string
	if err := json.NewDecoder(report).Decode(&lines); err != nil {
		return result{}, fmt.Errorf("cannot read the report of go-ycsb: %w", err)
	}
	return total(lines)
}

// total returns the line TOTAL of a report. A failed request fails the run.
func total(lines []map[string]string) (all result, err error) {
	for _, line := range lines {
		if strings.HasSuffix(line["Operation"], "_ERROR") {
			return all, fmt.Errorf("%s requests ended with %s", line["Count"], line["Operation"])
		}
		if line["Operation"] == "TOTAL" {
			_, err = fmt.Sscan(line["OPS"]+" "+line["99th(us)"], &all.perSecond, &all.p99Ms)
		}
	}
	all.p99Ms /= 1000
	return all, err
}
