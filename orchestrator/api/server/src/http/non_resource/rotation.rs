//! Orders to replace the cluster's keys, and what a client needs when they were.
//!
//! | below [`PATH`] | does | for |
//! |---|---|---|
//! | `GET` | says which keys there are | who may have the path |
//! | `POST /authority?overlapSeconds=…`, `?now=true` | another authority | the same; `now` for an administrator's key |
//! | `POST /tokens`, `?now=true` | another key for tokens | the same |
//! | `POST /administrator?request=…` | admits the key of a PKCS#10 request | the same |
//! | `POST /revocation` | revokes all keys but the caller's | an administrator's key |
//! | `POST /renewal`, `?request=…` | gives the authority, and a person another certificate | every user |
//!
//! Requests are in base64url. What is done is the surroundings'.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::BoxFuture;
use http::request::Parts;
use serde_json::{Value, json};

use crate::authentication::client_certificate::{AdminKey, is_vouched_for, user_of};
use crate::authentication::person::PEOPLE;
use crate::authentication::revocation::ConnectionCredential;
use crate::authorization::Subject;
use crate::http::response::{self, Reply};
use crate::http::{RequestContext, Server};
use crate::request_info;
use crate::status::Status;

/// What the paths begin with.
pub(in crate::http) const PATH: &str = "/podium/v1/rotation";
/// For how long an old authority is trusted if nobody says: people are back from their holidays by then.
const OVERLAP_SECONDS: u32 = 30 * 24 * 3600;

/// Carries orders out.
pub trait Rotation: Send + Sync {
    /// Says which keys there are afterwards.
    fn carry_out(&self, order: RotationRequest) -> BoxFuture<'_, Result<Value, Status>>;
}

/// What somebody wants who may.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RotationRequest {
    /// Nothing.
    Look,
    /// Another authority.
    Authority {
        /// For so many seconds the old one is trusted beside it; `None`: it is dropped now.
        overlap: Option<u32>,
    },
    /// Another key for tokens.
    Tokens {
        /// Whether all tokens end now.
        now: bool,
    },
    /// One more administrator's key.
    Admit {
        /// The key.
        key: AdminKey,
        /// That of who asks, if they have one.
        asker: Option<AdminKey>,
    },
    /// No administrator's key but this, by which the order was given.
    KeepOnly(AdminKey),
    /// No change: the newest authority, and nothing else, is the answer; as `authority`, in PEM.
    Renew,
}

impl Server {
    /// Answers a request below [`PATH`].
    pub(in crate::http) async fn rotate(
        &self,
        context: &RequestContext<'_>,
        parts: &Parts,
    ) -> Result<Reply, Status> {
        let warrant = parts.extensions.get::<Arc<ConnectionCredential>>().map(Arc::as_ref);
        let verb = request_info::on_path(context.method);
        let what = (&*verb, context.path.strip_prefix(PATH).unwrap_or_default());
        let renews = what == ("post", "/renewal") && !context.user.is_anonymous();
        if !renews {
            self.pipeline.authorize(context.user, &verb, Subject::Path(context.path)).await?;
        }
        let nobody = || Status::service_unavailable("this server replaces no keys");
        let rotation = self.rotation.get().ok_or_else(nobody)?;
        if renews {
            let mut answer = rotation.carry_out(RotationRequest::Renew).await?;
            answer["certificate"] = json!(self.renew_person(context, warrant)?);
            return Ok(response::json(&answer));
        }
        let key = match warrant {
            Some(ConnectionCredential::Key(key)) => Some(key.clone()),
            Some(ConnectionCredential::Certificate(_) | ConnectionCredential::Tokens(_)) | None => {
                None
            }
        };
        let by_key = key.is_some();
        let mut answer = rotation.carry_out(order(what, context, key)?).await?;
        answer["byAdministratorKey"] = json!(by_key);
        Ok(response::json(&answer))
    }

    /// For the person whom the connection's own certificate names, and for nobody whom somebody is only taken for.
    fn renew_person(
        &self,
        context: &RequestContext<'_>,
        warrant: Option<&ConnectionCredential>,
    ) -> Result<Option<String>, Status> {
        let Some(ConnectionCredential::Certificate(leaf)) = warrant else { return Ok(None) };
        let user = user_of(Some(std::slice::from_ref(leaf)), &AdminKey(Vec::new()));
        let is_person = user == *context.user && user.is_in(PEOPLE);
        match (self.certifier.get(), user.uid.as_deref(), request(context)?) {
            (Some(certifier), Some(uid), Some(request)) if is_person => {
                let renewed = certifier.certify_person(&user.name, uid, &request)?;
                // Asked last: a request that is under way when its root is dropped must not get a certificate of the next.
                match is_vouched_for(leaf, &self.pipeline.store().local()) {
                    true => Ok(Some(renewed)),
                    false => Err(Status::not_allowed("your certificate's authority was dropped")),
                }
            }
            _ => Ok(None),
        }
    }
}

fn order(
    what: (&str, &str),
    context: &RequestContext<'_>,
    asker: Option<AdminKey>,
) -> Result<RotationRequest, Status> {
    let now = context.query.flag("now");
    match what {
        ("get", "") => Ok(RotationRequest::Look),
        ("post", "/authority") if now && asker.is_none() => Err(Status::not_allowed(
            "now: that may end your own certificate, so it takes the administrator's key",
        )),
        ("post", "/authority") => {
            let overlap = context.query.number("overlapSeconds")?.unwrap_or(OVERLAP_SECONDS);
            Ok(RotationRequest::Authority { overlap: (!now).then_some(overlap) })
        }
        ("post", "/tokens") => Ok(RotationRequest::Tokens { now }),
        ("post", "/administrator") => {
            let key = request(context)?.and_then(|request| AdminKey::requested(&request));
            let none =
                || Status::bad_request("request: no PKCS#10 request that its key has signed");
            Ok(RotationRequest::Admit { key: key.ok_or_else(none)?, asker })
        }
        ("post", "/revocation") => asker.map(RotationRequest::KeepOnly).ok_or_else(|| {
            Status::not_allowed("keys are revoked by the one that is to be left, and you have none")
        }),
        _ => Err(Status::method_not_allowed_on_path()),
    }
}

fn request(context: &RequestContext<'_>) -> Result<Option<Vec<u8>>, Status> {
    let bytes = context.query.get("request").map(|text| URL_SAFE_NO_PAD.decode(text));
    bytes.transpose().map_err(|_| Status::bad_request("request: not base64url"))
}
