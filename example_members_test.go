package metaetcd_test

import (
	"fmt"

	"github.com/metaetcd/metaetcd"
)

func ExampleClient_MemberClients() {
	ash, birch := dial("127.0.0.1:3379"), dial("127.0.0.1:4379")
	c, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "birch", Client: birch}, {Name: "ash", Client: ash}},
	})
	check(err)
	defer c.Close()
	for _, m := range c.MemberClients() {
		fmt.Println(m.Name, m.Client == ash)
	}
	// Output:
	// ash true
	// birch false
}
