package deploy

import (
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/rulefmt"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// alertRow matches a row with an alert's name, its severity, and some advice.
var alertRow = regexp.MustCompile("(?m)^\\| `(Metaetcd\\w+)` \\| (\\w+) \\| \\S.* \\|$")

func TestManualListsExactlyTheAlerts(t *testing.T) {
	tier.Set(t, tier.CI)
	groups, errs := rulefmt.ParseFile(alerts, false, model.LegacyValidation)
	require.Empty(t, errs)
	var shipped []string
	for _, group := range groups.Groups {
		for _, rule := range group.Rules {
			shipped = append(shipped, rule.Alert+" "+rule.Labels["severity"])
		}
	}
	require.NotEmpty(t, shipped)

	page, err := os.ReadFile(filepath.Join(operations, "monitor.md"))
	require.NoError(t, err)
	var listed []string
	for _, row := range alertRow.FindAllStringSubmatch(string(page), -1) {
		listed = append(listed, row[1]+" "+row[2])
	}
	require.ElementsMatch(t, shipped, listed, "alerts.yaml (A) and the table in docs/operations/monitor.md (B) differ")
}
