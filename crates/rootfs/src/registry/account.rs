//! Authentication with one host: its credentials and the responses to its challenges. Sends no requests itself.

use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_auth::ChallengeRef;
use hyper::Uri;
use hyper::header::{self, HeaderMap, HeaderValue};
use parking_lot::Mutex;
use serde::Deserialize;

use super::super::message::warn;
use super::credentials::{Credentials, Found, find};
use super::error::{CredentialError, RegistryError};
use super::reference::Reference;

/// Authentication state for a host that responded with 401.
pub(super) struct Account {
    /// The registry host and repository that this account is for.
    target: Reference,
    found: Option<Found>,
    /// The credential helper's error, if it failed.
    helper_failure: Option<String>,
    /// The `Authorization` header, sent only to this host.
    pub(super) authorization: Mutex<Option<HeaderValue>>,
}

/// The response to an authentication challenge.
pub(super) enum Login {
    Basic(HeaderValue),
    /// Fetch a token from the service at `url`. The request is a POST if there is a form.
    Token {
        url: Uri,
        authorization: Option<HeaderValue>,
        form: Option<String>,
    },
}

/// The response of a token service. Services differ in which of the two fields they put the token in.
#[derive(Deserialize)]
struct Token {
    #[serde(default)]
    token: Option<String>,
    #[serde(default)]
    access_token: Option<String>,
}

impl Account {
    /// Searches `files` for credentials for the host and repository.
    pub(super) fn load(files: &[PathBuf], target: Reference) -> Result<Self, RegistryError> {
        let (found, helper_failure) = match find(files, &target) {
            // A failing credential helper is only a warning: its setting may be outdated, and a public image needs no
            // credentials.
            Err(error @ CredentialError::Helper { .. }) => {
                warn(&format!("{error}; continuing without credentials"));
                (None, Some(error.to_string()))
            }
            found => (found?, None),
        };
        Ok(Self { target, found, helper_failure, authorization: Mutex::new(None) })
    }

    /// Creates an account with these credentials, or an anonymous one.
    pub(super) fn given(credentials: Option<Credentials>, target: Reference) -> Self {
        let found = credentials.map(|credentials| Found { credentials, file: None });
        Self { target, found, helper_failure: None, authorization: Mutex::new(None) }
    }

    pub(super) fn into_credentials(self) -> Option<Credentials> {
        self.found.map(|found| found.credentials)
    }

    /// Returns the login command to suggest if there are no credentials.
    pub(super) fn missing_login(&self) -> Option<String> {
        self.found.is_none().then(|| self.target.login())
    }

    /// Whether `text` contains this account's password or token.
    pub(super) fn is_quoted_in(&self, text: &str) -> bool {
        let header = self.authorization.lock().clone();
        let sent = header.as_ref().and_then(|header| header.to_str().ok()?.rsplit(' ').next());
        let own = self.found.as_ref().map(|found| match &found.credentials {
            Credentials::Password { password, .. } => password.expose(),
            Credentials::Identity(token) => token.expose(),
        });
        sent.into_iter().chain(own).any(|secret| text.contains(secret))
    }

    /// Returns the error for a 401 or 403 response that logging in cannot resolve.
    pub(super) fn denied(&self, image: &Reference) -> RegistryError {
        let (host, image, login) = (self.target.registry().to_owned(), image.to_string(), self.target.login());
        match (&self.found, &self.helper_failure) {
            (Some(Found { file: Some(file), .. }), _) => RegistryError::Denied { host, image, file: file.clone(), login },
            (Some(_), _) => RegistryError::DeniedGiven { host, image, login },
            (None, Some(why)) => RegistryError::HelperFailed { host, image, why: why.clone() },
            (None, None) => RegistryError::Anonymous { host, image, login },
        }
    }

    /// Chooses the response to the challenges in the headers of a 401. `is_write` tells whether the token must allow changes
    /// to the repository.
    pub(super) fn login(&self, headers: &HeaderMap, image: &Reference, is_write: bool) -> Result<Login, RegistryError> {
        let texts = headers.get_all(header::WWW_AUTHENTICATE).iter().filter_map(|text| text.to_str().ok());
        let challenges: Vec<ChallengeRef<'_>> =
            texts.flat_map(|text| http_auth::parse_challenges(text).unwrap_or_default()).collect();
        let of = |scheme: &str| challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case(scheme));
        if let Some(bearer) = of("Bearer") {
            return self.token_request(bearer, is_write);
        }
        if of("Basic").is_none() {
            return Err(self.malformed("HTTP 401 without a Basic or Bearer challenge"));
        }
        self.basic().map(Login::Basic).ok_or_else(|| self.denied(image))
    }

    /// Builds the `Authorization` header from a token service's response body.
    pub(super) fn bearer(&self, body: &[u8]) -> Result<HeaderValue, RegistryError> {
        let Token { token, access_token } =
            serde_json::from_slice(body).map_err(|_| self.malformed("the token service returned no token"))?;
        let token = token.into_iter().chain(access_token).find(|token| !token.is_empty());
        let token = token.ok_or_else(|| self.malformed("the token service returned no token"))?;
        let value = HeaderValue::try_from(format!("Bearer {token}"));
        value.map(secret).map_err(|_| self.malformed("the token contains invalid characters"))
    }

    fn token_request(&self, bearer: &ChallengeRef<'_>, is_write: bool) -> Result<Login, RegistryError> {
        let parameter = |name: &str| {
            let found = bearer.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.to_unescaped())
        };
        let no_realm = || self.malformed("the Bearer challenge has no valid realm");
        let realm: Uri = parameter("realm").and_then(|realm| realm.parse().ok()).ok_or_else(no_realm)?;
        let mut scope = parameter("scope").unwrap_or_else(|| format!("repository:{}:pull", self.target.repository()));
        if is_write && scope.ends_with(":pull") {
            scope.push_str(",push");
        }
        let mut fields = vec![("scope", scope)];
        fields.extend(parameter("service").map(|service| ("service", service)));
        if let Some(Found { credentials: Credentials::Identity(token), .. }) = &self.found {
            fields.extend([("grant_type", "refresh_token".to_owned()), ("client_id", "farfork".to_owned())]);
            fields.push(("refresh_token", token.expose().to_owned()));
            return Ok(Login::Token { url: realm, authorization: None, form: Some(form(&fields)) });
        }
        let separator = if realm.query().is_some() { '&' } else { '?' };
        let url: Uri = format!("{realm}{separator}{}", form(&fields)).parse().map_err(|_| no_realm())?;
        Ok(Login::Token { url, authorization: self.basic(), form: None })
    }

    fn basic(&self) -> Option<HeaderValue> {
        let Credentials::Password { user, password } = &self.found.as_ref()?.credentials else { return None };
        let both = STANDARD.encode(format!("{user}:{}", password.expose()));
        Some(secret(HeaderValue::try_from(format!("Basic {both}")).expect("base64 is ASCII")))
    }

    fn malformed(&self, what: &'static str) -> RegistryError {
        RegistryError::InvalidResponse { host: self.target.registry().to_owned(), what }
    }
}

/// Marks a header value as sensitive, which hides it in debug output.
fn secret(mut value: HeaderValue) -> HeaderValue {
    value.set_sensitive(true);
    value
}

fn form(fields: &[(&str, String)]) -> String {
    let fields: Vec<String> = fields.iter().map(|(name, value)| format!("{name}={}", api::client::segment(value))).collect();
    fields.join("&")
}
