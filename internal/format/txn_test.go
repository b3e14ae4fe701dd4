package format

import (
	"bytes"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func drawTxnID(t *rapid.T) (id TxnID) {
	copy(id[:], rapid.SliceOfN(rapid.Byte(), len(id), len(id)).Draw(t, "id"))
	return id
}

func TestTxnIDsDiffer(t *testing.T) {
	seen := map[TxnID]bool{}
	for range 1000 {
		seen[NewTxnID()] = true
	}
	require.Len(t, seen, 1000)
}

// Each decision has its own key within the range that a process reads at
// startup.
func TestTxnKeys(t *testing.T) {
	begin, end := TxnRange()
	rapid.Check(t, func(t *rapid.T) {
		id := drawTxnID(t)
		key := TxnKey(id)
		require.Equal(t, KindTxn, KindOf(key))
		require.False(t, bytes.Compare(key, begin) < 0 || bytes.Compare(key, end) >= 0)
		got, err := TxnOf(key)
		require.NoError(t, err)
		require.Equal(t, id, got)
		for _, bad := range [][]byte{key[:len(key)-1], append(key, 0), begin, nil} {
			_, err = TxnOf(bad)
			require.ErrorIs(t, err, ErrMalformed)
		}
	})
	for _, key := range []string{KeyTopology, KeyFence, KeyLock, KeyClock, KeyCompacted, KeyManifest, string(NestedKey(0)), string(SlotKey(0)), string(LeaseKey(7))} {
		require.False(t, key >= string(begin) && key < string(end), "%q", key)
	}
}

func TestHolderRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		h := Holder{ID: drawTxnID(t), Primary: rapid.IntRange(1, MaxMembers).Draw(t, "primary")}
		h.TTL = time.Duration(rapid.IntRange(0, math.MaxUint16).Draw(t, "ttl")) * time.Millisecond
		h = h.At(rapid.IntRange(0, math.MaxUint16).Draw(t, "round"))
		v := h.Value()
		got, held, err := ParseHolder(v)
		require.NoError(t, err)
		require.True(t, held)
		require.Equal(t, h, got)

		require.Positive(t, bytes.Compare(v, Number(math.MaxInt64)), "above every stamp")
		require.GreaterOrEqual(t, bytes.Compare(v, Infinity()), 0, "not below infinity")
		n, err := ParseNumber(v)
		require.NoError(t, err)
		require.EqualValues(t, math.MaxInt64, n)
		for _, cut := range []int{8, len(v) - 1} {
			_, _, err = ParseHolder(v[:cut])
			require.ErrorIs(t, err, ErrMalformed)
		}
		_, _, err = ParseHolder(append(v, 0))
		require.ErrorIs(t, err, ErrMalformed)
		_, _, err = ParseHolder(append(h.At(0).Value(), 0, 0))
		require.ErrorIs(t, err, ErrMalformed, "one holder has one value")
	})
}

func TestHolderCapsTTL(t *testing.T) {
	h, _, err := ParseHolder(Holder{Primary: 1, TTL: time.Hour}.Value())
	require.NoError(t, err)
	require.Equal(t, math.MaxUint16*time.Millisecond, h.TTL)
}

func TestFreeIsNotHeld(t *testing.T) {
	for _, b := range [][]byte{nil, {}, Number(0), Number(5), Number(math.MaxInt64)} {
		h, held, err := ParseHolder(b)
		require.NoError(t, err)
		require.False(t, held)
		require.Zero(t, h)
	}
}

func drawDecided(t *rapid.T) (d Decided) {
	copy(d.ID[:], rapid.SliceOfN(rapid.Byte(), len(d.ID), len(d.ID)).Draw(t, "id"))
	d.Stamp = rapid.Int64Range(1, math.MaxInt64-1).Draw(t, "stamp")
	for range rapid.IntRange(0, 4).Draw(t, "parts") {
		txn := rapid.SliceOfN(rapid.Byte(), 0, 300).Draw(t, "txn")
		d.Parts = append(d.Parts, DecidedPart{Member: rapid.IntRange(1, MaxMembers).Draw(t, "member"), Txn: txn})
	}
	return d
}

// requireDecided checks that two lists of decided transactions are equal.
func requireDecided(t require.TestingT, want, got []Decided) {
	require.Len(t, got, len(want))
	for i, d := range want {
		require.Equal(t, d.ID, got[i].ID)
		require.Equal(t, d.Stamp, got[i].Stamp)
		require.Len(t, got[i].Parts, len(d.Parts))
		for j, p := range d.Parts {
			require.Equal(t, p.Member, got[i].Parts[j].Member)
			require.True(t, bytes.Equal(p.Txn, got[i].Parts[j].Txn))
		}
	}
}

func TestDecisionRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		all := rapid.SliceOfN(rapid.Custom(drawDecided), 1, 4).Draw(t, "decided")
		v := Decision{Stamp: all[0].Stamp, Parts: all[0].Parts, With: all[1:]}.Value()
		got, err := ParseDecision(v)
		require.NoError(t, err)
		requireDecided(t, all, got.All(all[0].ID))
		cut, err := ParseDecision(v[:rapid.IntRange(0, len(v)-1).Draw(t, "cut")])
		if err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		parts := func(all []Decided) (n int) {
			for _, d := range all {
				n += 1 + len(d.Parts)
			}
			return n
		}
		require.Less(t, parts(cut.All(TxnID{})), parts(all), "it is cut between two parts, or transactions")
	})
}

func TestMalformedDecisions(t *testing.T) {
	for name, b := range map[string][]byte{
		"nothing":           nil,
		"a cut stamp":       Number(5)[:7],
		"stamp 0":           Number(0),
		"an infinite stamp": Infinity(),
		"the highest":       Number(math.MaxInt64),
		"a member alone":    append(Number(5), 1),
		"a cut number":      append(Number(5), 0x80),
		"a cut request":     append(Number(5), 1, 3, 'a', 'b'),
		"no member":         append(Number(5), 0),
		"a cut name":        append(Number(5), 0, 'a'),
		"another's stamp":   append(append(append(Number(5), 0), make([]byte, len(TxnID{}))...), Number(0)...),
		"too high a member": append(Number(5), 0x80, 0x80, 0x04, 0),
		"endless request":   append(Number(5), 1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01),
	} {
		_, err := ParseDecision(b)
		require.ErrorIs(t, err, ErrMalformed, name)
	}
}

// These encodings are stored on users' disks and must stay readable.
func TestTxnGolden(t *testing.T) {
	id := TxnID([]byte("0123456789abcdef"))
	require.Equal(t, "\x00~txn/0123456789abcdef", string(TxnKey(id)))
	h := Holder{ID: id, Primary: 0x102, TTL: 0x304 * time.Millisecond}
	require.Equal(t, "\xff\xff\xff\xff\xff\xff\xff\xff0123456789abcdef\x01\x02\x03\x04", string(h.Value()))
	require.Equal(t, "\xff\xff\xff\xff\xff\xff\xff\xff0123456789abcdef\x01\x02\x03\x04\x05\x06", string(h.At(0x506).Value()))
	d := Decision{Stamp: 0x102, Parts: []DecidedPart{{Member: 1, Txn: []byte("xyz")}, {Member: 2}}}
	require.Equal(t, "\x00\x00\x00\x00\x00\x00\x01\x02\x01\x03xyz\x02\x00", string(d.Value()))
	d.With = []Decided{{ID: id, Stamp: 0x103, Parts: d.Parts[:1]}}
	require.Equal(t, "\x00\x00\x00\x00\x00\x00\x01\x02\x01\x03xyz\x02\x00\x000123456789abcdef\x00\x00\x00\x00\x00\x00\x01\x03\x01\x03xyz", string(d.Value()))
}

func FuzzParseHolder(f *testing.F) {
	f.Add(Holder{ID: NewTxnID(), Primary: 2, TTL: time.Second}.Value())
	f.Add(Holder{ID: NewTxnID(), Primary: 1, Round: 7}.Value())
	f.Add(Number(9))
	f.Add(Infinity())
	f.Fuzz(func(t *testing.T, b []byte) {
		h, held, err := ParseHolder(b)
		switch {
		case err != nil:
			require.ErrorIs(t, err, ErrMalformed)
			require.False(t, held)
		case held:
			require.Equal(t, b, h.Value())
		default:
			require.Zero(t, h)
		}
	})
}

func FuzzParseDecision(f *testing.F) {
	f.Add(Decision{Stamp: 7, Parts: []DecidedPart{{1, []byte("a")}, {2, nil}}}.Value())
	f.Add(Decision{Stamp: 7, With: []Decided{{ID: NewTxnID(), Stamp: 8, Parts: []DecidedPart{{1, []byte("a")}}}}}.Value())
	f.Add(append(Number(7), 0x80))
	f.Add(append(Number(7), 1, 200, 1))
	f.Fuzz(func(t *testing.T, b []byte) {
		d, err := ParseDecision(b)
		if err != nil {
			require.ErrorIs(t, err, ErrMalformed)
			return
		}
		require.True(t, d.Stamp > 0 && d.Stamp < math.MaxInt64)
		again, err := ParseDecision(d.Value())
		require.NoError(t, err)
		requireDecided(t, d.All(TxnID{}), again.All(TxnID{}))
	})
}
