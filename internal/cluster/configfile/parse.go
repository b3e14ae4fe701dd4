package configfile

import (
	"math"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/metaetcd/metaetcd/internal/settings"
)

func (f *File) parse(text []byte) error {
	root, err := document(text)
	if root == nil {
		return err
	}
	known := f.credentialFields(&f.Credentials)
	known["coordinator"] = optional(func(e entry) error { return e.decode(f.clusterFields(&f.Coordinator)) })
	var sawShards, sawOwn bool
	exclusive := func(saw *bool, decode func(entry) error) func(entry) error {
		return optional(func(e entry) error {
			*saw = true
			if sawShards && sawOwn {
				return e.errorf("shards stands for members and placement, and cannot be combined with them")
			}
			return decode(e)
		})
	}
	known["members"] = exclusive(&sawOwn, each(f.memberTo(&f.Members)))
	known["placement"] = exclusive(&sawOwn, each(f.parseRule))
	known["shards"] = exclusive(&sawShards, f.parseShards)
	known["spares"] = each(f.memberTo(&f.Spares))
	known["serve"] = flagsTo(&f.Serve)
	known["etcd-flags"] = flagsTo(&f.EtcdFlags)
	known["etcd-grpc-only"] = optional(func(e entry) error {
		if e.value.Decode(&f.EtcdGRPCOnly) != nil {
			return e.errorf("want true or false")
		}
		return nil
	})
	for _, s := range settings.All() {
		known[s.Name] = optional(func(e entry) error { return f.parseSetting(s, e) })
	}
	return entry{"top level", root, root}.decode(known)
}

func (f *File) credentialFields(c *Credentials) fields {
	path := func(to *string) func(entry) error {
		return optional(func(e entry) error {
			text, err := e.text()
			if strings.Contains(text, "-----BEGIN") {
				return e.errorf("want the path of a file, not its content")
			}
			*to = f.Path(text)
			return err
		})
	}
	checked := func(decode func(entry) error) func(entry) error {
		return optional(func(e entry) error {
			if err := decode(e); err != nil {
				return err
			}
			if err := c.checkUser(); err != nil {
				return e.errorf("%w", err)
			}
			return nil
		})
	}
	return fields{
		"cacert": path(&c.CACert), "cert": path(&c.Cert), "key": path(&c.Key),
		"user": checked(textTo(&c.User)), "password-file": checked(path(&c.PasswordFile)),
	}
}

func (f *File) clusterFields(c *Cluster) fields {
	known := f.credentialFields(&c.Credentials)
	known["endpoints"] = endpointsTo(&c.Endpoints)
	known["etcd-flags"] = flagsTo(&c.EtcdFlags)
	return known
}

// endpointsTo returns a decoder that checks endpoints, but stores them without a
// default scheme. The default scheme depends on certificates, which flags may add.
func endpointsTo(to *[]string) func(entry) error {
	return optional(func(e entry) error {
		texts, err := e.texts()
		if err != nil {
			return err
		}
		*to = SplitList(texts...)
		if _, err := parseEndpoints(*to, false); err != nil {
			return e.errorf("%w", err)
		}
		return nil
	})
}

// memberTo returns a decoder that appends a member to a list.
func (f *File) memberTo(list *[]Member) func(entry) error {
	return func(e entry) error {
		var m Member
		known := f.clusterFields(&m.Cluster)
		known["name"] = textTo(&m.Name)
		if err := e.decode(known); err != nil {
			return err
		}
		if m.Name == "" {
			return e.errorf("member %d in the file has no name", len(*list)+1)
		}
		if i := slices.IndexFunc(*list, func(other Member) bool { return other.Name == m.Name }); i >= 0 {
			return e.errorf("members %d and %d have the same name", i+1, len(*list)+1)
		}
		*list = append(*list, m)
		return nil
	}
}

func (f *File) parseSetting(s settings.Setting, e entry) error {
	text, err := e.text()
	if err != nil {
		return err
	}
	if err := f.Set(s.Name, FlagValue(s.Type, text)); err != nil {
		return e.errorf("%w", err)
	}
	return nil
}

// flagsTo returns a decoder for a section of flags.
func flagsTo(list *[]Flag) func(entry) error {
	return optional(func(e entry) error {
		all, err := e.entries()
		if err != nil {
			return err
		}
		for _, one := range all {
			flag := Flag{Name: one.key.Value, List: one.value.Kind == yaml.SequenceNode, Position: at(one.key)}
			if !isNull(one.value) {
				if flag.Values, err = one.texts(); err != nil {
					return err
				}
			}
			*list = append(*list, flag)
		}
		return nil
	})
}

// FlagValue converts a value of the file to what a flag of that type takes.
// etcd's file may have yes for true, and 1.048576e+07 for a whole number, which
// is how Helm writes it.
func FlagValue(flagType, text string) string {
	if flagType == "bool" {
		switch strings.ToLower(text) {
		case "y", "yes", "on":
			return "true"
		case "n", "no", "off":
			return "false"
		}
	}
	if strings.Contains(flagType, "int") && strings.ContainsAny(text, ".eE") {
		if n, err := strconv.ParseFloat(text, 64); err == nil && n == math.Trunc(n) {
			return strconv.FormatFloat(n, 'f', 0, 64)
		}
	}
	return text
}
