// Runs the bystanders in a second process. In the first, they would wait for the other groups' goroutines and garbage
// collections, which hides what the server does to them.

package main

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
)

const bystanderVariable = "SEARCH_BYSTANDERS"

var isBystanderProcess = os.Getenv(bystanderVariable) != ""

func (g *group) isBystander() bool { return strings.HasPrefix(g.Name, "bystander") }

// signalReady tells the first process that the step begins.
func signalReady() { fmt.Println() }

// startBystanders returns once they are connected. The returned function waits for their report, and merges it.
func startBystanders() func(*report) {
	process := exec.Command(os.Args[0], os.Args[1:]...)
	process.Env, process.Stderr = []string{bystanderVariable + "=1"}, os.Stderr
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	output, err := process.StdoutPipe()
	check(err)
	check(process.Start())
	_, err = output.Read(make([]byte, 1))
	check(err)

	return func(result *report) {
		var theirs report
		check(json.NewDecoder(output).Decode(&theirs))
		check(process.Wait())
		// Their operations are left out: they are so cheap that more of them must not excuse more CPU time.
		result.Figures = append(result.Figures, theirs.Figures...)
		result.BytesWritten += theirs.BytesWritten
	}
}
