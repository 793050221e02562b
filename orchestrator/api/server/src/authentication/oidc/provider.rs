//! OIDC claim validation and claim-to-user mapping for an IdentityProvider. No I/O.

use std::collections::BTreeMap;

use podium_types::kinds::podium::identity_provider::is_reserved;
use serde::Deserialize;
use serde_json::Value;

use super::SignInError;
use super::key_cache::Source;
use crate::authentication::User;

/// Allowed skew for a provider whose clock is ahead, as in Kubernetes.
const EARLY_SECONDS: i64 = 300;

/// The spec of an IdentityProvider.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Provider {
    issuer: Issuer,
    claim_validation_rules: Vec<RequiredClaim>,
    claim_mappings: Mappings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Issuer {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: String,
    certificate_authority: String,
    audiences: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RequiredClaim {
    claim: String,
    required_value: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Mappings {
    username: Mapping,
    groups: Mapping,
    uid: Mapping,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Mapping {
    /// The claim name. Empty if unmapped.
    claim: String,
    prefix: String,
}

impl Provider {
    /// Parses a stored IdentityProvider.
    pub(super) fn read(record: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct StoredProvider {
            spec: Provider,
        }
        serde_json::from_slice::<StoredProvider>(record).ok().map(|stored| stored.spec)
    }

    /// Returns the location of the provider's keys.
    pub(super) fn source(&self) -> Source {
        let Issuer { url, discovery_url, certificate_authority, .. } = &self.issuer;
        let discovery = match discovery_url.as_str() {
            "" => format!("{}/.well-known/openid-configuration", url.trim_end_matches('/')),
            other => other.to_owned(),
        };
        Source { issuer: url.clone(), discovery, authorities: certificate_authority.clone() }
    }

    /// Returns true if the `iss` claim matches this provider.
    pub(super) fn has_issued(&self, claims: &Value) -> bool {
        // Google may omit the scheme (OpenID Connect Core, 15.6.2).
        match claims["iss"].as_str() {
            Some("accounts.google.com") => self.issuer.url == "https://accounts.google.com",
            issuer => issuer == Some(self.issuer.url.as_str()),
        }
    }

    /// Returns true if the `aud` claim contains a configured audience.
    pub(super) fn is_audience(&self, claims: &Value) -> bool {
        one_or_more(&claims["aud"])
            .iter()
            .any(|audience| self.issuer.audiences.iter().any(|accepted| audience == accepted))
    }

    /// Maps the claims of a verified token to a user.
    pub(super) fn user(&self, claims: &Value) -> Result<User, SignInError> {
        let invalid_claim = |claim: &str| SignInError::Claim(claim.to_owned());
        for RequiredClaim { claim, required_value } in &self.claim_validation_rules {
            if claims[claim] != *required_value {
                return Err(invalid_claim(claim));
            }
        }
        let Mappings { username, groups, uid } = &self.claim_mappings;
        // An unverified email address proves nothing.
        if username.claim == "email"
            && claims.get("email_verified").is_some_and(|verified| *verified != true)
        {
            return Err(invalid_claim("email_verified"));
        }
        let name = username.map_name(&claims[&username.claim])?;
        if is_reserved(&name) || name == User::admin().name {
            return Err(SignInError::Reserved(name));
        }
        let claimed_groups =
            if groups.claim.is_empty() { &[][..] } else { one_or_more(&claims[&groups.claim]) };
        // A group with an unsafe name is dropped, so that it does not lock its members out.
        let claimed_groups =
            claimed_groups.iter().filter(|group| group.as_str().is_none_or(is_safe_name));
        let claimed_groups = claimed_groups.map(|group| groups.map_name(group));
        let mut groups = claimed_groups.collect::<Result<Vec<_>, _>>()?;
        groups.retain(|group| !is_reserved(group));
        let uid = (!uid.claim.is_empty()).then(|| uid.map_name(&claims[&uid.claim])).transpose()?;
        let credential = claims["jti"].as_str().map(|id| {
            ("authentication.kubernetes.io/credential-id".to_owned(), vec![format!("JTI={id}")])
        });
        Ok(User {
            uid,
            extra: BTreeMap::from_iter(credential),
            ..User::authenticated(name, groups)
        })
    }
}

impl Mapping {
    /// Validates a user or group name from a claim, and adds the prefix.
    fn map_name(&self, value: &Value) -> Result<String, SignInError> {
        let text = value.as_str().filter(|text| is_safe_name(text));
        let text = text.ok_or_else(|| SignInError::Claim(self.claim.clone()))?;
        Ok(format!("{}{text}", self.prefix))
    }
}

/// Whether a name can appear in headers and logs. HTTP trims a header's value, so ` system:masters` would reach an
/// aggregated API server as `system:masters`.
fn is_safe_name(text: &str) -> bool {
    !text.is_empty() && text.trim() == text && !text.contains(char::is_control)
}

/// Checks that a token is currently valid and returns its expiry. Times are Unix seconds.
pub(super) fn check_lifetime(claims: &Value, now: i64) -> Result<i64, SignInError> {
    let time = |claim: &str| {
        let seconds = claims[claim].as_f64().ok_or_else(|| SignInError::Claim(claim.to_owned()));
        seconds.map(|seconds| seconds as i64)
    };
    let expires = time("exp")?;
    if now >= expires {
        return Err(SignInError::Expired);
    }
    if !claims["nbf"].is_null() && time("nbf")? > now.saturating_add(EARLY_SECONDS) {
        return Err(SignInError::Early);
    }
    Ok(expires)
}

fn one_or_more(claim: &Value) -> &[Value] {
    match claim {
        Value::Null => &[],
        Value::Array(several) => several,
        one => std::slice::from_ref(one),
    }
}

#[cfg(test)]
mod tests;
