//! Stores snapshots, log segments and their manifests in a directory or an S3 bucket.
