package deploy

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

const runbooksURL = "https://github.com/metaetcd/metaetcd/blob/main/docs/runbooks/"

var (
	runbooks = filepath.Join(operations, "..", "runbooks")

	// summaryRow matches a row with an alert's name, and an example of its summary.
	summaryRow = regexp.MustCompile("(?m)^\\| `(Metaetcd\\w+)` \\| (.*?) \\|")
)

func readPage(t *testing.T, dir, name string) string {
	text, err := os.ReadFile(filepath.Join(dir, name))
	require.NoError(t, err)
	return string(text)
}

// The test of the manual's links checks the anchors.
func TestEachAlertLeadsToARunbookThatNamesIt(t *testing.T) {
	tier.Set(t, tier.CI)
	for _, rule := range rules(t) {
		link, ok := strings.CutPrefix(rule.Annotations["runbook_url"], runbooksURL)
		require.True(t, ok, "the runbook_url of %s is not in docs/runbooks", rule.Alert)
		page, _, _ := strings.Cut(link, "#")
		assert.True(t, strings.Contains(readPage(t, runbooks, page), "`"+rule.Alert+"`"), "%s does not name %s", page, rule.Alert)
	}
}

func TestRunbooksQuoteTheSummariesOfTheAlerts(t *testing.T) {
	tier.Set(t, tier.CI)
	variable := regexp.MustCompile(`{{.*?}}`)
	summaries := map[string]string{} // as patterns
	for _, rule := range rules(t) {
		const blank = "\x00"
		quoted := regexp.QuoteMeta(variable.ReplaceAllString(rule.Annotations["summary"], blank))
		summaries[rule.Alert] = "^" + strings.ReplaceAll(quoted, blank, `\S+`) + "$"
	}
	pages, err := os.ReadDir(runbooks)
	require.NoError(t, err)
	quotes := 0
	for _, page := range pages {
		for _, row := range summaryRow.FindAllStringSubmatch(readPage(t, runbooks, page.Name()), -1) {
			require.Contains(t, summaries, row[1], page.Name())
			assert.Regexp(t, summaries[row[1]], row[2], page.Name())
			quotes++
		}
	}
	require.NotZero(t, quotes)
}
