package chart

import (
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"sigs.k8s.io/yaml"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

type section = map[string]any

// sectionsOf returns the path of every map and list in some values.
func sectionsOf(values section, parent []string) (paths [][]string) {
	for _, key := range slices.Sorted(maps.Keys(values)) {
		path := append(slices.Clone(parent), key)
		switch value := values[key].(type) {
		case section:
			paths = append(append(paths, path), sectionsOf(value, path)...)
		case []any:
			paths = append(paths, path)
		}
	}
	return paths
}

// parentOf returns the section that has the last key of a path, and creates it if needed.
func parentOf(values section, path []string) section {
	for _, key := range path[:len(path)-1] {
		if values[key] == nil {
			values[key] = section{}
		}
		values = values[key].(section)
	}
	return values
}

// nullRemovesDefaults reports whether an empty section has a meaning of its own.
func nullRemovesDefaults(path []string) bool {
	return slices.Contains(path, "resources") || (path[0] == "coordinator" && len(path) > 1)
}

// A user comments out the entries of a section, which makes it null. CI empties all sections
// of one depth at once, and the night each by itself.
func TestAnEmptySectionIsLikeAnAbsentOne(t *testing.T) {
	tier.Set(t, tier.CI)
	text, err := os.ReadFile(chart + "/values.yaml")
	require.NoError(t, err)
	var defaults section
	require.NoError(t, yaml.Unmarshal(text, &defaults))
	delete(defaults, "members")
	groups := map[string][][]string{}
	for _, path := range sectionsOf(defaults, nil) {
		name := strings.Repeat(".*", len(path))
		if tier.AtNight() {
			name = strings.Join(path, ".")
		}
		groups[name] = append(groups[name], path)
	}
	require.NotEmpty(t, groups)

	const features = noKeys + "backup: {enabled: true}\nmonitoring: {monitors: true, alerts: true, dashboard: true}\n"
	for name, paths := range groups {
		for _, base := range []string{features, features + "import: {from: 'https://old:2379'}"} {
			var empty, absent section
			require.NoError(t, yaml.Unmarshal([]byte(base), &empty))
			require.NoError(t, yaml.Unmarshal([]byte(base), &absent))
			for _, path := range paths {
				key := path[len(path)-1]
				parentOf(empty, path)[key] = nil
				delete(parentOf(absent, path), key)
				if nullRemovesDefaults(path) {
					parentOf(absent, path)[key] = nil // It only has to render.
				}
			}
			require.Equal(t, renderWithoutSecrets(t, absent), renderWithoutSecrets(t, empty), name)
			if name == ".*" {
				break // Nothing is left of the base.
			}
		}
	}

	_, errs, err := helm(t, "members:", "template", "metaetcd")
	require.Error(t, err)
	require.Regexp(t, `missing property 'members'|members is required`, errs)
}

// renderWithoutSecrets leaves out the certificates, which differ each time.
func renderWithoutSecrets(t *testing.T, values section) rendered {
	t.Helper()
	text, err := yaml.Marshal(values)
	require.NoError(t, err)
	r := render(t, string(text))
	delete(r, "Secret")
	return r
}
