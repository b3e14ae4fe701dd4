package metaetcd_test

import (
	"fmt"

	"github.com/metaetcd/metaetcd"
)

// Rules keep leases apart, and spread pods over two members by namespace.
func ExampleRule() {
	c, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}, {Name: "birch", Client: dial("127.0.0.1:4379")}},
		Placement: []metaetcd.Rule{
			{Prefix: "/registry/pods/", Members: []string{"ash", "birch"}, Segments: 4},
			{Prefix: "/registry/leases/", Members: []string{"birch"}},
			{Prefix: "/registry/", Members: []string{"ash"}},
		},
	})
	check(err)
	defer c.Close()
	topology, err := c.Topology(ctx)
	check(err)
	for _, rule := range topology.Placement {
		fmt.Println(rule, rule.Members)
	}
	// Output:
	// prefix "/registry/" [ash]
	// prefix "/registry/leases/" [birch]
	// prefix "/registry/pods/" [ash birch]
}

func ExampleClient_Topology() {
	c, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}},
	})
	check(err)
	defer c.Close()
	topology, err := c.Topology(ctx)
	check(err)
	for _, m := range topology.Members {
		fmt.Println(m.Name, m.State, m.Slots)
	}
	// Output: ash active 4096
}

func ExampleRule_String() {
	fmt.Println(metaetcd.Rule{Start: "a", End: "m"})
	// Output: range ["a", "m")
}
