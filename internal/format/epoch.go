package format

import "encoding/binary"

// ReshardedEpochs is above every epoch of a meta cluster that has never changed
// its layout. Above it, clocks have the even epochs and freezes the odd ones, so
// a process that rebuilds the clock never shares an epoch with a freeze.
//
// These epochs are stored with their top bit set. Releases that cannot follow a
// change of the layout take that for a malformed record, and stop.
const ReshardedEpochs = 1_000_000_000

const reshardedBit = 1 << 63

// FreezeEpoch returns the epoch of the freeze that ends the clock of an epoch.
// No two clocks have the same one.
func FreezeEpoch(epoch int64) int64 {
	if epoch < ReshardedEpochs {
		return ReshardedEpochs + 2*epoch + 1
	}
	return epoch + 1
}

// IsFreeze reports whether an epoch belongs to a freeze, which has no clock.
func IsFreeze(epoch int64) bool { return epoch > ReshardedEpochs && epoch%2 == 1 }

// NextEpoch returns the lowest epoch above highest that a clock may have.
func NextEpoch(highest int64) int64 {
	if IsFreeze(highest + 1) {
		return highest + 2
	}
	return highest + 1
}

// EpochPrefix returns the first 8 bytes of every fence and clock record of an epoch.
// The prefix sorts above the records of all lower epochs, and below the records of
// this epoch.
func EpochPrefix(epoch int64) []byte { return appendEpoch(make([]byte, 0, 8), epoch) }

func appendEpoch(b []byte, epoch int64) []byte {
	if epoch > ReshardedEpochs {
		return binary.BigEndian.AppendUint64(b, uint64(epoch)|reshardedBit)
	}
	return binary.BigEndian.AppendUint64(b, uint64(epoch))
}

// parseEpoch decodes appendEpoch. ok is false if the top bit does not match, or
// if the epoch is absurdly high.
func parseEpoch(b []byte) (epoch int64, ok bool) {
	stored := binary.BigEndian.Uint64(b)
	epoch = int64(stored &^ reshardedBit)
	return epoch, stored&reshardedBit != 0 == (epoch > ReshardedEpochs) && epoch < 1<<62
}
