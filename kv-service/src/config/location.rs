//! Parses the location of a continuous backup: a directory or an S3 bucket.

use std::fmt;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Directory(PathBuf),
    /// `prefix` has no leading or trailing `/`, and may be empty.
    Bucket {
        name: String,
        prefix: String,
    },
}

impl Location {
    pub(crate) fn parse(path: &Path) -> Result<Self, String> {
        let text = path.to_string_lossy();
        let Some(rest) = text.strip_prefix("s3://") else {
            return match text.split('/').next() {
                _ if text.is_empty() => {
                    Err("is empty (expected a directory, or s3://BUCKET/PREFIX)".to_owned())
                }
                Some(scheme) if scheme.ends_with(':') => {
                    Err(format!("starts with {scheme} (expected a directory, or s3://BUCKET/PREFIX)"))
                }
                _ => Ok(Self::Directory(path.to_owned())),
            };
        };
        let (name, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let has_valid_chars =
            |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._=".contains(&byte));
        let parts: Vec<_> = prefix.split('/').filter(|part| !part.is_empty()).collect();
        if name.is_empty()
            || !parts.iter().chain([&name]).all(|part| has_valid_chars(part) && ![".", ".."].contains(part))
        {
            return Err(
                "has an invalid bucket or prefix: use only letters, digits and the characters \"-._=\". Set the \
                 endpoint and credentials in the AWS_… environment variables"
                    .to_owned(),
            );
        }
        if !cfg!(feature = "s3") {
            return Err("is a bucket, but this binary was built without the s3 feature".to_owned());
        }
        Ok(Self::Bucket { name: name.to_owned(), prefix: parts.join("/") })
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(root) => root.components().as_path().display().fmt(f),
            Self::Bucket { name, prefix } if prefix.is_empty() => write!(f, "s3://{name}"),
            Self::Bucket { name, prefix } => write!(f, "s3://{name}/{prefix}"),
        }
    }
}
