// Command hello prints whether the library that it was built against has
// Config.Canary, which the second release added.
package main

import (
	"fmt"
	"reflect"

	"github.com/metaetcd/metaetcd"
)

func main() {
	_, ok := reflect.TypeFor[metaetcd.Config]().FieldByName("Canary")
	fmt.Print(ok)
}
