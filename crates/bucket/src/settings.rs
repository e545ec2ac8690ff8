//! Settings: the bucket's URL, and the `AWS_*` variables that give its endpoint and credentials.

use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use hyper::Uri;
use object_store::RetryConfig;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use types::Secret;

use crate::BucketError;
use crate::http::Transport;

/// Maximum length of a prefix in bytes. S3 allows 1,024 for a whole key.
const PREFIX_LEN_MAX: usize = 512;
const TIMEOUT: Duration = Duration::from_secs(20);

/// Location of a bucket and a prefix in it, written as `s3://BUCKET/PREFIX`. The prefix is optional.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{}", format!("s3://{bucket}/{prefix}").trim_end_matches('/'))]
pub struct BucketUrl {
    bucket: String,
    /// Empty, or ends with a slash.
    pub(crate) prefix: String,
}

/// Settings of a [`Bucket`](crate::Bucket).
#[derive(Clone, Debug)]
pub struct Settings {
    /// The bucket and the prefix.
    pub url: BucketUrl,
    /// The `AWS_*` variables, by name. Without credentials in them, the host's instance role is used.
    pub variables: Vec<(String, Secret)>,
    /// Time for which a request for image data is retried. Requests for entries are retried for a quarter of it.
    pub timeout: Duration,
}

impl FromStr for BucketUrl {
    type Err = BucketError;

    fn from_str(text: &str) -> Result<Self, BucketError> {
        let rest = text.strip_prefix("s3://").ok_or(BucketError::Url("it must begin with s3://"))?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_plain = |part: &str| part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        if !(3..=63).contains(&bucket.len()) || !is_plain(bucket) {
            return Err(BucketError::Url("the bucket's name must have 3 to 63 letters, digits, dots, hyphens or underscores"));
        }
        let parts: Vec<&str> = prefix.split_terminator('/').collect();
        if parts.iter().any(|part| matches!(*part, "" | "." | "..") || !is_plain(part)) {
            return Err(BucketError::Url("each part of the prefix must be a name of letters, digits, dots, - and _"));
        }
        let prefix: String = parts.iter().flat_map(|part| [*part, "/"]).collect();
        if prefix.len() > PREFIX_LEN_MAX {
            return Err(BucketError::Url("the prefix must be shorter than 512 bytes"));
        }
        Ok(Self { bucket: bucket.to_owned(), prefix })
    }
}

impl BucketUrl {
    /// Returns the URL of a directory below the prefix.
    #[must_use]
    pub fn join(&self, name: &str) -> Self {
        Self { bucket: self.bucket.clone(), prefix: format!("{}{name}/", self.prefix) }
    }
}

impl Settings {
    /// Returns the settings for a bucket, with the `AWS_*` variables of this process.
    #[must_use]
    pub fn from_env(url: BucketUrl) -> Self {
        let all = std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let variables = all.filter(|(name, _)| name.starts_with("AWS_")).map(|(name, value)| (name, value.into())).collect();
        Self { url, variables, timeout: TIMEOUT }
    }

    /// Creates the S3 client, which makes no request yet. It does not retry: its caller does, after verifying the response.
    pub(crate) fn client(&self) -> Result<AmazonS3, BucketError> {
        let invalid = |name: &str, why: &str| BucketError::Settings(format!("{name} {why}"));
        let allows_http =
            self.variables.iter().any(|(name, value)| name == "AWS_ALLOW_HTTP" && value.expose().eq_ignore_ascii_case("true"));
        let mut variables: Vec<(&str, &str)> = self.variables.iter().map(|(name, value)| (&**name, value.expose())).collect();
        variables.retain(|(_, value)| !value.is_empty());
        // Apply the default first, so that AWS_REGION overrides it.
        variables.sort_by_key(|(name, _)| *name != "AWS_DEFAULT_REGION");
        let mut builder = AmazonS3Builder::new();
        for (name, value) in variables {
            let Ok(key) = name.to_ascii_lowercase().parse::<AmazonS3ConfigKey>() else { continue };
            if value.chars().any(char::is_control) {
                return Err(invalid(name, "contains a control character"));
            }
            if matches!(key, AmazonS3ConfigKey::Endpoint | AmazonS3ConfigKey::S3Endpoint) {
                check_endpoint(value, allows_http).map_err(|why| invalid(name, why))?;
            }
            let is_region = matches!(key, AmazonS3ConfigKey::Region | AmazonS3ConfigKey::DefaultRegion);
            if is_region && !value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte)) {
                return Err(invalid(name, "is not the name of a region"));
            }
            builder = builder.with_config(key, value);
        }
        builder
            .with_bucket_name(&self.url.bucket)
            .with_config(AmazonS3ConfigKey::DisableBulkDelete, "true")
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
            .with_http_connector(Transport::new())
            .build()
            .map_err(|error| BucketError::Settings(error.to_string()))
    }
}

fn check_endpoint(text: &str, allows_http: bool) -> Result<(), &'static str> {
    let not_a_url = "must be a URL such as https://s3.example.com, without a user name or a query";
    let url: Uri = text.parse().map_err(|_| not_a_url)?;
    let host = url.host().filter(|_| !text.contains(['@', '?', '#'])).ok_or(not_a_url)?;
    let is_loopback = host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    match url.scheme_str() {
        Some("https") => Ok(()),
        Some("http") if allows_http || is_loopback => Ok(()),
        Some("http") => Err("uses plain HTTP to another host, which requires AWS_ALLOW_HTTP=true"),
        _ => Err(not_a_url),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_validated_and_printed_without_a_trailing_slash() {
        for (text, prefix) in [("s3://abc", ""), ("s3://abc/", ""), ("s3://abc/a/b.c", "a/b.c/"), ("s3://abc/a/", "a/")] {
            let url: BucketUrl = text.parse().unwrap();
            assert_eq!((url.prefix.as_str(), url.to_string().as_str()), (prefix, text.trim_end_matches('/')));
        }
        let long = format!("s3://abc/{}", "a".repeat(512));
        for bad in ["abc", "s3://", "s3://ab", "s3://key:hunter2@abc", "s3://abc//a", "s3://abc/../a", "s3://abc/a b", &long] {
            let error = bad.parse::<BucketUrl>().unwrap_err();
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }

    /// Only parses text, and makes no request.
    #[test]
    fn plain_http_needs_loopback_or_permission() {
        for good in ["https://s3.example", "http://127.0.0.1:8333", "http://[::1]:8333", "http://localhost"] {
            assert_eq!(check_endpoint(good, false), Ok(()), "{good}");
        }
        for bad in ["http://s3.example", "s3.example", "ftp://s3.example", "https://a:b@s3.example", "https://s3 example"] {
            assert!(check_endpoint(bad, false).is_err(), "{bad}");
        }
        assert_eq!(check_endpoint("http://s3.example", true), Ok(()));
    }

    #[test]
    fn permission_for_plain_http_may_be_capitalized_as_ansible_writes_it() {
        for (allows, is_valid) in [("True", true), ("true", true), ("False", false)] {
            let keys = [("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")];
            let variables = keys.into_iter().chain([("AWS_ENDPOINT_URL", "http://s3.example"), ("AWS_ALLOW_HTTP", allows)]);
            let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned().into())).collect();
            assert_eq!(Settings { url: "s3://abc".parse().unwrap(), variables, timeout: TIMEOUT }.client().is_ok(), is_valid);
        }
    }

    #[test]
    fn invalid_variable_is_named_but_not_quoted() {
        let variables =
            [("AWS_ENDPOINT_URL", "http://127.0.0.1:1"), ("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "hunter2\n")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned().into())).into();
        let settings = Settings { url: "s3://abc".parse().unwrap(), variables, timeout: TIMEOUT };
        let printed = format!("{} {settings:?}", settings.client().unwrap_err());
        assert!(printed.contains("AWS_SECRET_ACCESS_KEY contains a control") && !printed.contains("hunter2"), "{printed}");
    }
}
