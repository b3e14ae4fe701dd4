package server

import "go.uber.org/zap"

const (
	// bytesPerCall is the memory that each queued request and each open stream may
	// count on. A watch stream takes about 32 KiB. A larger margin would reject
	// clients that fit.
	bytesPerCall = 40 << 10
	// minMemory is the least that the defaults assume.
	minMemory = 64 << 20
	// defaultLogBytes is the default of metaetcd.Config.LogBytes.
	defaultLogBytes = 64 << 20
)

// FitTo lowers the limits that no flag has set, so that the server fits into that
// much memory. It returns the default for the library's LogBytes.
func (o *Options) FitTo(memory int64, lg *zap.Logger) (logBytes int64) {
	fields := []zap.Field{zap.Int64("memory", memory)}
	fit := func(flag string, value, most int64) int64 {
		if !o.flags.Changed(flag) {
			value = min(value, most)
		}
		fields = append(fields, zap.Int64(flag, value))
		return value
	}
	memory = max(memory, minMemory)
	o.requestBudget = fit("max-inflight-request-bytes", o.requestBudget, memory/8)
	o.responseBudget = fit("max-inflight-response-bytes", o.responseBudget, memory/8)
	o.maxJSONList = fit("max-json-list-bytes", o.maxJSONList, memory/3)
	o.maxRequests = int(fit("max-concurrent-requests", int64(o.maxRequests), memory/bytesPerCall))
	o.maxQueued = int(fit("max-queued-requests", int64(o.maxQueued), memory/bytesPerCall))
	o.maxOpenStreams = int(fit("max-open-streams", int64(o.maxOpenStreams), memory/bytesPerCall))
	lg.Info("the limits follow the memory limit", fields...)
	return min(defaultLogBytes, memory/8)
}
