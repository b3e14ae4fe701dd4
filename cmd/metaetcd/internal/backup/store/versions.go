package store

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/lifecycle"
)

// KeepsDeleted reports whether Delete only hides a file for ever: the store is a bucket
// with versions, as Object Lock demands, and no rule expires the old ones. It fails if
// the bucket has versions and does not show its rules.
//
// Delete leaves versions alone on purpose. Keys that could remove them would undo
// the protection that they give.
func KeepsDeleted(ctx context.Context, s Store) (bool, error) {
	b, ok := s.(*bucket)
	if !ok {
		return false, nil
	}
	// Many servers have no versions, and do not know the request.
	if versioning, err := b.client.GetBucketVersioning(ctx, b.name); err != nil || !versioning.Enabled() {
		return false, nil //nolint:nilerr // nothing shows that there are versions
	}
	config, err := b.client.GetBucketLifecycle(ctx, b.name)
	if minio.ToErrorResponse(err).Code == "NoSuchLifecycleConfiguration" {
		return true, nil
	} else if err != nil {
		return false, b.failed("get the lifecycle of", "", err)
	}
	return !slices.ContainsFunc(config.Rules, b.expiresVersions), nil
}

// expiresVersions reports whether a rule deletes the hidden versions of the backup's files.
func (b *bucket) expiresVersions(rule lifecycle.Rule) bool {
	filter, expiration := rule.RuleFilter, rule.NoncurrentVersionExpiration
	return rule.Status == "Enabled" &&
		strings.HasPrefix(b.prefix, cmp.Or(filter.Prefix, filter.And.Prefix, rule.Prefix)) &&
		filter.Tag.IsEmpty() && len(filter.And.Tags) == 0 &&
		!expiration.IsDaysNull() && expiration.NewerNoncurrentVersions == 0
}
