package connect

import (
	"fmt"
	"strings"
)

// memberList is the value of --member. The environment variable lists all
// members, separated by spaces.
type memberList []Member

func (l *memberList) Type() string { return "member" }

func (l *memberList) String() string {
	var all []string
	for _, m := range *l {
		all = append(all, m.Name+"="+strings.Join(m.Endpoints, ","))
	}
	return strings.Join(all, " ")
}

func (l *memberList) Set(s string) error {
	for one := range strings.FieldsSeq(s) {
		name, urls, ok := strings.Cut(one, "=")
		if !ok || name == "" || urls == "" {
			return fmt.Errorf("want NAME=URL[,URL…], as in ash=http://10.0.0.1:2379")
		}
		*l = append(*l, Member{Name: name, Cluster: Cluster{Endpoints: strings.Split(urls, ",")}})
	}
	return nil
}
