package underlayctl

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam"
)

// newGroup returns a command that has only subcommands. Without one it prints its help.
func newGroup(name, short string, commands ...*cobra.Command) *cobra.Command {
	c := &cobra.Command{
		Use: name, Short: short, Args: cobra.ArbitraryArgs, SuggestionsMinimumDistance: 2,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cmd.Help()
			}
			err := usageErrorf("%s has no command %q", cmd.CommandPath(), args[0])
			if near := cmd.SuggestionsFor(args[0]); len(near) > 0 {
				return withHint(err, "did you mean %s?", strings.Join(near, " or "))
			}
			return err
		},
	}
	c.Flags().SetInterspersed(false) // the error is about a wrong command, not about its flags
	c.AddCommand(commands...)
	return c
}

// usageTemplate has the example before the flags.
const usageTemplate = `Usage:
  {{if .HasAvailableSubCommands}}{{.CommandPath}} COMMAND{{else}}{{.UseLine}}{{end}}
{{- if .HasExample}}

Example:
{{.Example}}
{{- end}}
{{- if .HasAvailableSubCommands}}

Commands:{{range .Commands}}{{if .IsAvailableCommand}}
  {{rpad .Name .NamePadding}} {{.Short}}{{end}}{{end}}
{{- end}}
{{- if .HasAvailableLocalFlags}}

Flags:
{{.LocalFlags.FlagUsages | trimTrailingWhitespaces}}
{{- end}}
{{- if .HasAvailableInheritedFlags}}

Global flags:
{{.InheritedFlags.FlagUsages | trimTrailingWhitespaces}}
{{- end}}
`

// usageError is an error in the command line.
type usageError struct{ error }

func usageErrorf(format string, args ...any) error { return asUsageError(fmt.Errorf(format, args...)) }

func asUsageError(err error) error { return &usageError{err} }

func (e *usageError) Unwrap() error { return e.error }

// hintedError is an error with a hint what to do.
type hintedError struct {
	error
	hint string
}

func withHint(err error, format string, args ...any) error {
	return &hintedError{err, fmt.Sprintf(format, args...)}
}

func (e *hintedError) Unwrap() error { return e.error }

func hasHint(err error) bool {
	var h *hintedError
	return errors.As(err, &h)
}

// printError prints an error and its hint, a line each.
func printError(w io.Writer, err error) {
	var h *hintedError
	var l *ipam.LedgerError
	text, hint := err.Error(), ""
	switch {
	case errors.As(err, &h):
		hint = h.hint
	case errors.As(err, &l) && l.Hint != "":
		text, hint = strings.Replace(text, "; "+l.Hint, "", 1), l.Hint
	}
	fmt.Fprintf(w, "underlayctl: %s\n", text)
	if hint != "" {
		fmt.Fprintf(w, "underlayctl: hint: %s\n", hint)
	}
}

// outputFormat is the value of --output.
type outputFormat string

const (
	asTable outputFormat = "table"
	asWide  outputFormat = "wide" // a table, with all columns of get
	asJSON  outputFormat = "json"
	asYAML  outputFormat = "yaml"
)

// String implements pflag.Value.
func (f *outputFormat) String() string { return string(*f) }

// Type implements pflag.Value.
func (f *outputFormat) Type() string { return "format" }

// Set implements pflag.Value.
func (f *outputFormat) Set(s string) error {
	switch v := outputFormat(s); v {
	case asTable, asWide, asJSON, asYAML:
		*f = v
		return nil
	}
	return fmt.Errorf("%q is none of table, wide, json and yaml", s)
}

func writeJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// table aligns the cells of rows. A line without cells ends it, and the next row begins another one.
type table struct{ w *tabwriter.Writer }

func newTable(w io.Writer) *table { return &table{tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)} }

// Row prints cells, and "-" for one that is empty.
func (t *table) Row(cells ...any) {
	text := make([]string, len(cells))
	for i, c := range cells {
		if text[i] = cell(c); text[i] == "" {
			text[i] = "-"
		}
	}
	fmt.Fprintln(t.w, strings.Join(text, "\t"))
}

// Field prints a name and its value, unless the value is empty.
func (t *table) Field(name string, value any) {
	if text := cell(value); text != "" {
		fmt.Fprintf(t.w, "%s:\t%s\n", name, text)
	}
}

// Line prints text without columns.
func (t *table) Line(format string, args ...any) { fmt.Fprintf(t.w, format+"\n", args...) }

func cell(v any) string {
	switch v := v.(type) {
	case time.Time:
		if v.IsZero() {
			return ""
		}
		return v.UTC().Format(time.RFC3339)
	case interface{ IsValid() bool }: // netip
		if !v.IsValid() {
			return ""
		}
	}
	return fmt.Sprint(v)
}

// shortID shortens a container ID of 64 hexadecimal digits, as docker ps does.
func shortID(id string) string {
	if len(id) > 20 && !strings.Contains(id, "/") {
		return id[:12]
	}
	return id
}

func plural(n int, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprintf("%d %s", n, many)
}

// unlessZero returns n, or "" if n is 0, which means that the value is not set.
func unlessZero(n int) any {
	if n == 0 {
		return ""
	}
	return n
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}
