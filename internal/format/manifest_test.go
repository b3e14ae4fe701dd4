package format

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/cespare/xxhash/v2"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

func slotOf(key []byte) int { return int(xxhash.Sum64(key) % 4096) }

func drawKey(t *rapid.T) []byte {
	stem := rapid.SampledFrom([]string{"", "/registry/pods/default/", "/registry/leases/kube-system/", strings.Repeat("long/", 60)}).Draw(t, "stem")
	return append([]byte(stem), rapid.SliceOfN(rapid.Byte(), 1, 12).Draw(t, "rest")...)
}

func drawName(t *rapid.T, op int) Name {
	n := Name{Touch: Touch(rapid.IntRange(int(TouchPut), int(TouchRead)).Draw(t, "touch")), Op: op, Key: drawKey(t)}
	switch rapid.IntRange(0, 5).Draw(t, "form") {
	case 0:
		n.End = drawKey(t)
	case 1:
		n.End = []byte{0}
	}
	return n.Shorten(MaxName, slotOf)
}

func drawEntry(t *rapid.T) Mark {
	e := Mark{Stamp: rapid.Int64Range(1, StampLimit-1).Draw(t, "stamp"), Kind: MarkKind(rapid.IntRange(int(MarkCommitted), int(MarkAbandoned)).Draw(t, "kind"))}
	op := 0
	if e.Kind == MarkPart {
		for range rapid.IntRange(1, 4).Draw(t, "members") {
			e.Part.Counts = append(e.Part.Counts, PartCount{rapid.IntRange(1, MaxMembers).Draw(t, "member"), rapid.IntRange(1, 5).Draw(t, "parts")})
		}
		e.Part.Index = rapid.IntRange(0, e.Part.Total()-1).Draw(t, "index")
	}
	if e.Kind.Committed() {
		for range rapid.IntRange(0, 4).Draw(t, "names") {
			if e.Kind == MarkPart {
				op += rapid.IntRange(0, 300).Draw(t, "op")
			}
			e.Names = append(e.Names, drawName(t, op))
		}
	}
	return e
}

// Manifests round-trip, also through a reused decoder, and equal entries have
// equal encodings.
func TestRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var d ManifestDecoder
		for range 2 {
			d.Reset()
			var want []Mark
			for range rapid.IntRange(0, 3).Draw(t, "manifests") {
				entries := rapid.SliceOfN(rapid.Custom(drawEntry), 0, 5).Draw(t, "entries")
				b := EncodeManifest(entries...)
				require.NoError(t, d.Decode(b))
				want = append(want, entries...)
				again, err := DecodeManifest(b)
				require.NoError(t, err)
				require.Equal(t, b, EncodeManifest(again...))
			}
			require.Len(t, d.Entries, len(want))
			for i := range want {
				require.Equal(t, want[i], d.Entries[i])
			}
		}
	})
}

// A truncated manifest is either rejected or decodes to a prefix of its
// entries.
func TestTruncatedManifest(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		entries := rapid.SliceOfN(rapid.Custom(drawEntry), 1, 4).Draw(t, "entries")
		b := EncodeManifest(entries...)
		got, err := DecodeManifest(b[:rapid.IntRange(0, len(b)-1).Draw(t, "cut")])
		if err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		require.Less(t, len(got), len(entries))
		for i := range got {
			require.Equal(t, entries[i], got[i])
		}
	})
}

// A name matches its key or range and no other key.
func TestNames(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		whole := Name{Touch: TouchPut, Key: drawKey(t)}
		if rapid.Bool().Draw(t, "range") {
			whole.End = drawKey(t)
		}
		limit := rapid.IntRange(0, MaxName).Draw(t, "limit")
		n := whole.Shorten(limit, slotOf)
		require.LessOrEqual(t, len(n.Key)*min(len(n.End), 1), len(whole.Key))
		key := drawKey(t)
		if rapid.Bool().Draw(t, "the same") {
			key = whole.Key
		}
		want := bytes.Equal(key, whole.Key)
		if len(whole.End) > 0 {
			want = keyspace.RangeOf(whole.Key, whole.End).Contains(key)
			require.Equal(t, whole, n, "ranges stay whole")
		}
		require.Equal(t, want, n.Matches(key))
		if n.Cut {
			require.Equal(t, slotOf(whole.Key), n.Slot)
			require.Greater(t, len(whole.Key), limit)
			require.Equal(t, whole.Key[:min(limit, cutPrefixLength)], n.Key)
		}
	})
}

// A transaction's names stay small, however long or many its keys are.
func TestFitNames(t *testing.T) {
	var names []Name
	for i := range 3000 {
		names = append(names, Name{Touch: TouchPut, Key: fmt.Appendf(nil, "%0200d", i)})
	}
	few := FitNames(slices.Clone(names[:300]), slotOf)
	require.Equal(t, names[:300], few, "those are short enough")
	many := FitNames(slices.Clone(names), slotOf)
	for i := range many {
		require.True(t, many[i].Cut)
		require.True(t, many[i].Matches(names[i].Key))
	}
	require.Less(t, len(EncodeManifest(Mark{Stamp: 1, Kind: MarkCommitted, Names: many})), 3000*15)
	long := FitNames([]Name{{Touch: TouchPut, Key: bytes.Repeat([]byte("k"), 1<<20)}, {Touch: TouchDelete, Key: []byte("a")}}, slotOf)
	require.True(t, long[0].Cut)
	require.Equal(t, Name{Touch: TouchDelete, Key: []byte("a")}, long[1])
	require.Less(t, len(EncodeManifest(Mark{Stamp: 1, Kind: MarkCommitted, Names: long})), 100)
}

// This encoding is stored on users' disks and must stay readable.
func TestGolden(t *testing.T) {
	for _, tt := range []struct {
		entries []Mark
		want    string
	}{
		{nil, "\x01"},
		{MarksOf(MarkAbandoned, 300, 301, 299), "\x01\x07\xd8\x04\x00\x07\x02\x00\x07\x03\x00"},
		{
			[]Mark{
				{Stamp: 5, Kind: MarkCommitted, Names: []Name{{Touch: TouchPut, Key: []byte("/a/x1")}}},
				{Stamp: 6, Kind: MarkCommitted, Names: []Name{{Touch: TouchDelete, Key: []byte("/a/x22")}}},
				{Stamp: 7, Kind: MarkCommitted, Names: []Name{{Touch: TouchPut, Key: []byte("/b")}, {Touch: TouchCompare, Key: []byte("/a")}}},
			}, "\x01\x11\x0a\x00\x05/a/x1\x21\x02\x04\x0222\x01\x02\x02\x01\x01\x01b\x03\x01\x01a",
		},
		{
			[]Mark{{
				Stamp: 9, Kind: MarkPart, Part: Part{Index: 2, Counts: []PartCount{{3, 1}, {7, 2}}},
				Names: []Name{{Touch: TouchDelete, Op: 4, Key: []byte("a"), End: []byte("b")}, {Touch: TouchPut, Op: 6, Key: []byte("a")}},
			}}, "\x01\x03\x12\x02\x03\x01\x07\x02\x02\x02\x0a\x04\x00\x01a\x00\x01b\x01\x02\x00\x01a",
		},
		{
			[]Mark{{Stamp: 1, Kind: MarkCommitted, Names: []Name{{Touch: TouchPut, Key: bytes.Repeat([]byte("k"), cutPrefixLength), Cut: true, Slot: 300, Hash: 0x0102030405060708}}}},
			"\x01\x01\x02\x01\x11\x00\x20" + strings.Repeat("k", cutPrefixLength) + "\xac\x02\x01\x02\x03\x04\x05\x06\x07\x08",
		},
	} {
		require.Equal(t, tt.want, string(EncodeManifest(tt.entries...)))
		got, err := DecodeManifest([]byte(tt.want))
		require.NoError(t, err)
		require.Len(t, got, len(tt.entries))
	}
}

func TestMalformedManifests(t *testing.T) {
	for name, b := range map[string]string{
		"nothing":                     "",
		"another version":             "\x02",
		"no kind":                     "\x01\x00\x02\x00",
		"an unknown kind":             "\x01\x08\x02\x00",
		"an unknown touch":            "\x01\x51\x02\x00\x01a",
		"stamp 0":                     "\x01\x07\x00\x00",
		"a stamp below":               "\x01\x07\x01\x00",
		"no names":                    "\x01\x07\x02",
		"a name that is cut":          "\x01\x11\x02\x00\x05abc",
		"too much in common":          "\x01\x11\x02\x01\x01a",
		"too little in common":        "\x01\x11\x02\x00\x01a\x11\x02\x00\x02ab",
		"an overlong number":          "\x01\x11\x02\x80\x00\x01a",
		"an overlong stamp":           "\x01\x07\x82\x00\x00",
		"a part of nothing":           "\x01\x03\x02\x00\x00\x00",
		"a part past the end":         "\x01\x03\x02\x01\x01\x01\x01\x00",
		"a part of no member":         "\x01\x03\x02\x01\x00\x01\x00\x00",
		"a participant without parts": "\x01\x03\x02\x02\x01\x01\x02\x00\x00\x00",
		"one name by itself":          "\x01\x01\x02\x01\x01\x00\x01a",
		"an empty range":              "\x01\x01\x02\x01\x09\x00\x01a\x01\x00"[:8] + "\x00\x00",
		"no hash":                     "\x01\x01\x02\x01\x11\x00\x01a\x05\x01\x02\x03",
	} {
		_, err := DecodeManifest([]byte(b))
		require.ErrorIs(t, err, ErrMalformed, name)
	}
}

func TestKinds(t *testing.T) {
	for kind, committed := range map[MarkKind]bool{MarkCommitted: true, MarkExclusive: true, MarkPart: true, MarkTaken: true, MarkFenced: false, MarkPinned: false, MarkAbandoned: false, 0: false, 8: false} {
		require.Equal(t, committed, kind.Committed(), kind)
		require.NotEmpty(t, kind.String())
	}
	require.Equal(t, int64(9), HighestStamp(append(MarksOf(MarkCommitted, 3, 9), MarksOf(MarkFenced, 4)...)))
}

func FuzzDecode(f *testing.F) {
	f.Add(EncodeManifest(MarksOf(MarkAbandoned, 300, 301, 299)...))
	f.Add(EncodeManifest(Mark{Stamp: 5, Kind: MarkCommitted, Names: []Name{{Touch: TouchPut, Key: []byte("/a/x1")}, {Touch: TouchDelete, Key: []byte("/a"), End: []byte("/b")}}}))
	f.Add(EncodeManifest(Mark{Stamp: 9, Kind: MarkPart, Part: Part{Index: 1, Counts: []PartCount{{3, 2}}}, Names: []Name{{Touch: TouchPut, Op: 4, Key: []byte("a")}}}))
	f.Add(EncodeManifest(Mark{Stamp: 9, Kind: MarkCommitted, Names: []Name{Name{Touch: TouchPut, Key: bytes.Repeat([]byte("k"), 300)}.Shorten(0, slotOf)}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		got, err := DecodeManifest(b)
		if err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		for i := range got {
			require.Positive(t, got[i].Stamp)
			require.Less(t, got[i].Part.Index, max(got[i].Part.Total(), 1))
		}
		require.Equal(t, b, EncodeManifest(got...), "one encoding")
	})
}

// BenchmarkEncode also reports the manifest bytes per operation.
func BenchmarkEncode(b *testing.B) {
	entries := make([]Mark, 32)
	for i := range entries {
		entries[i] = Mark{Stamp: 1_000_000 + int64(i), Kind: MarkCommitted, Names: []Name{{Touch: TouchPut, Key: fmt.Appendf(nil, "/registry/pods/default/pod-%08x", uint32(i)*2654435761)}}}
	}
	var n int
	for b.Loop() {
		n = len(EncodeManifest(entries...))
	}
	b.ReportMetric(float64(n)/float64(len(entries)), "bytes/operation")
}

func BenchmarkDecode(b *testing.B) {
	entries := make([]Mark, 32)
	for i := range entries {
		entries[i] = Mark{Stamp: 1_000_000 + int64(i), Kind: MarkCommitted, Names: []Name{{Touch: TouchPut, Key: fmt.Appendf(nil, "/registry/pods/default/pod-%08x", uint32(i)*2654435761)}}}
	}
	encoded := EncodeManifest(entries...)
	var d ManifestDecoder
	b.ReportAllocs()
	for b.Loop() {
		d.Reset()
		if err := d.Decode(encoded); err != nil {
			b.Fatal(err)
		}
	}
}
