//! Key and CA rotation endpoints, and client credential renewal.
//!
//! | under [`PATH`] | action | requires |
//! |---|---|---|
//! | `GET` | lists the keys | access to the path |
//! | `POST /authority?overlapSeconds=…`, `?now=true` | rotates the CA | the same; `now` needs an admin key |
//! | `POST /tokens`, `?now=true` | rotates the token-signing key | the same |
//! | `POST /administrator?request=…` | adds the key of a PKCS#10 request | the same |
//! | `POST /revocation` | revokes all admin keys but the caller's | an admin key |
//! | `POST /renewal`, `?request=…` | returns the CA and renews a Person's certificate | any user |
//!
//! CSRs are base64url-encoded. The `node` daemon implements the operations.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::BoxFuture;
use http::request::Parts;
use serde_json::{Value, json};

use crate::authentication::client_certificate::{AdminKey, is_signed_by_trusted_ca, user_of};
use crate::authentication::person::PEOPLE;
use crate::authentication::revocation::ConnectionCredential;
use crate::authorization::Subject;
use crate::http::response::{self, Reply};
use crate::http::{RequestContext, Server};
use crate::request_info;
use crate::status::Status;

/// Path prefix of the rotation endpoints.
pub(in crate::http) const PATH: &str = "/podium/v1/rotation";
/// Default time for which the old CA stays trusted. Long enough for users to return from vacation.
const OVERLAP_SECONDS: u32 = 30 * 24 * 3600;

/// Executes rotation commands.
pub trait Rotation: Send + Sync {
    /// Executes a command and returns the resulting keys.
    fn execute(&self, request: RotationRequest) -> BoxFuture<'_, Result<Value, Status>>;
}

/// An authorized rotation command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RotationRequest {
    /// List the keys without changing them.
    List,
    /// Rotate the CA.
    Authority {
        /// Seconds for which the old CA stays trusted. `None` retires it immediately.
        overlap: Option<u32>,
    },
    /// Rotate the token-signing key.
    Tokens {
        /// Whether to invalidate all existing tokens immediately.
        now: bool,
    },
    /// Add an admin key.
    Admit {
        key: AdminKey,
        /// The caller's admin key, if any.
        asker: Option<AdminKey>,
    },
    /// Revoke all admin keys except the given key, with which the caller authenticated.
    KeepOnly(AdminKey),
    /// Return only the newest CA, as PEM in `authority`. Changes nothing.
    Renew,
}

impl Server {
    /// Handles a key rotation request under [`PATH`]. Any authenticated user may renew their own certificate; all other
    /// requests need authorization for the path.
    pub(in crate::http) async fn rotate(
        &self,
        context: &RequestContext<'_>,
        parts: &Parts,
    ) -> Result<Reply, Status> {
        let credential = parts.extensions.get::<Arc<ConnectionCredential>>().map(Arc::as_ref);
        let verb = request_info::non_resource_verb(context.method);
        let endpoint = (&*verb, context.path.strip_prefix(PATH).unwrap_or_default());
        let is_renewal = endpoint == ("post", "/renewal") && !context.user.is_anonymous();
        if !is_renewal {
            self.pipeline.authorize(context.user, &verb, Subject::Path(context.path)).await?;
        }
        let unavailable =
            || Status::service_unavailable("this server does not support key rotation");
        let rotation = self.rotation.get().ok_or_else(unavailable)?;
        if is_renewal {
            let mut answer = rotation.execute(RotationRequest::Renew).await?;
            answer["certificate"] = json!(self.renew_person(context, credential)?);
            return Ok(response::json(&answer));
        }
        let admin_key = match credential {
            Some(ConnectionCredential::Key(admin_key)) => Some(admin_key.clone()),
            Some(ConnectionCredential::Certificate(_) | ConnectionCredential::Tokens(_)) | None => {
                None
            }
        };
        let uses_admin_key = admin_key.is_some();
        let mut answer = rotation.execute(parse_command(endpoint, context, admin_key)?).await?;
        answer["byAdministratorKey"] = json!(uses_admin_key);
        Ok(response::json(&answer))
    }

    /// Renews the certificate of the user (a Person object) who authenticated the connection, never that of an
    /// impersonated user.
    fn renew_person(
        &self,
        context: &RequestContext<'_>,
        credential: Option<&ConnectionCredential>,
    ) -> Result<Option<String>, Status> {
        let Some(ConnectionCredential::Certificate(leaf)) = credential else { return Ok(None) };
        // An empty admin key matches no certificate, so this is the certificate's subject.
        let user = user_of(Some(std::slice::from_ref(leaf)), &AdminKey(Vec::new()));
        let is_same_user = user.name == context.user.name
            && user.uid == context.user.uid
            && user.groups.iter().all(|group| context.user.is_in_group(group));
        let is_person = is_same_user && user.is_in_group(PEOPLE);
        match (self.client_cert_signer.get(), user.uid.as_deref(), decode_csr(context)?) {
            (Some(client_cert_signer), Some(uid), Some(request)) if is_person => {
                let renewed = client_cert_signer.certify_person(&user.name, uid, &request)?;
                // Check last: a request in flight while its CA is retired must not obtain a certificate from the new
                // CA.
                match is_signed_by_trusted_ca(leaf, &self.pipeline.store().local()) {
                    true => Ok(Some(renewed)),
                    false => Err(Status::not_allowed(
                        "cannot renew: the CA that signed your certificate was retired",
                    )),
                }
            }
            _ => Ok(None),
        }
    }
}

/// Maps a verb and the path below [`PATH`] to a rotation command. `caller` is the admin key of the connection, if any.
fn parse_command(
    endpoint: (&str, &str),
    context: &RequestContext<'_>,
    caller: Option<AdminKey>,
) -> Result<RotationRequest, Status> {
    let now = context.query.flag("now");
    match endpoint {
        ("get", "") => Ok(RotationRequest::List),
        ("post", "/authority") if now && caller.is_none() => Err(Status::not_allowed(
            "immediate rotation (now=true) may invalidate your own certificate, so it requires the administrator's key",
        )),
        ("post", "/authority") => {
            let overlap = context.query.number("overlapSeconds")?.unwrap_or(OVERLAP_SECONDS);
            Ok(RotationRequest::Authority { overlap: (!now).then_some(overlap) })
        }
        ("post", "/tokens") => Ok(RotationRequest::Tokens { now }),
        ("post", "/administrator") => {
            let key = decode_csr(context)?.and_then(|request| AdminKey::requested(&request));
            let invalid_request = || {
                Status::bad_request(
                    "query parameter request: must be a PKCS#10 request signed with its own key",
                )
            };
            Ok(RotationRequest::Admit { key: key.ok_or_else(invalid_request)?, asker: caller })
        }
        ("post", "/revocation") => caller.map(RotationRequest::KeepOnly).ok_or_else(|| {
            Status::not_allowed(
                "to revoke admin keys, authenticate with the admin key that should remain",
            )
        }),
        _ => Err(Status::method_not_allowed_on_path()),
    }
}

fn decode_csr(context: &RequestContext<'_>) -> Result<Option<Vec<u8>>, Status> {
    let bytes = context.query.get("request").map(|text| URL_SAFE_NO_PAD.decode(text));
    bytes.transpose().map_err(|_| {
        Status::bad_request("invalid value for query parameter request: must be base64url-encoded")
    })
}
