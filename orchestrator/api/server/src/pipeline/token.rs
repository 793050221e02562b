//! TokenRequest and TokenReview for service account tokens.
//!
//! Tokens are signed, not stored, so pods can obtain them even without a leader.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use podium_store::View;
use podium_types::kind::resources;
use podium_types::schema::Decoded;
use podium_types::{GroupResource, ObjectKey, object, time, validation};
use serde_json::{Value, json};

use super::served_object::parse;
use super::{Input, Pipeline, Target, WriteOptions, WriteResult, allocation, decode};
use crate::authentication::oidc::{OidcProviders, SignInError};
use crate::authentication::service_account::{self, TokenError, account_name};
use crate::authentication::tokens::{
    BoundObjects, Claims, Keys, ObjectRef, POD_SECONDS, SECONDS_MAX,
};
use crate::authentication::{User, user_info};
use crate::host_traits;
use crate::pipeline::admission_chain::{
    AdmissionRequest, Operation as AdmissionOperation, Options, Warnings,
};
use crate::status::Status;

/// Default token lifetime in seconds.
const DEFAULT_SECONDS: i64 = 3600;

/// Why a TokenReview rejects a token that is not a service account's.
#[derive(Debug, thiserror::Error)]
enum OidcReviewError {
    #[error(transparent)]
    Unverified(#[from] SignInError),
    #[error(transparent)]
    WrongAudience(#[from] TokenError),
}

impl Pipeline {
    /// Handles a TokenRequest.
    pub(super) async fn create_token(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        let Decoded { object: mut request, mut warnings, .. } =
            decode::decode(target.kind(), input, options.field_validation)?;
        let view = self.view_or_last().await?;
        let Some(account) = view.get(&target.key()).map(|record| parse(record)) else {
            return Err(Status::not_found(&target.resource.names, target.name));
        };
        let admission_warnings = Warnings::default();
        let review = AdmissionRequest {
            user,
            operation: AdmissionOperation::Create,
            resource: &target.resource,
            subresource: target.subresource_name(),
            namespace: target.namespace,
            name: target.name,
            options: Options::Write(options),
            old: None,
            state: &view,
            now: self.now(),
            dry_run: options.dry_run,
            warnings: &admission_warnings,
            pipeline: self,
        };
        // Admission sees the request before defaulting.
        self.mutate(review, &mut request).await?;
        self.admit(review, &request).await?;
        warnings.extend(admission_warnings.take());
        self.prepare_request(target, &mut request)?;
        let claims = self.build_claims(target, &request, &account, &view)?;
        let requested_seconds =
            object::i64_at(&request, &["spec", "expirationSeconds"]).unwrap_or_default();
        let seconds = requested_seconds.min(SECONDS_MAX);
        if seconds < requested_seconds {
            warnings.push(format!(
                "requested expiration of {requested_seconds} seconds shortened to {seconds} seconds"
            ));
            request["spec"]["expirationSeconds"] = json!(seconds);
        }
        let keys = self.token_keys().ok_or_else(|| {
            Status::service_unavailable(
                "this cluster cannot issue tokens until all its nodes support them",
            )
        })?;
        let token = keys.sign(&claims).map_err(Status::internal)?;
        // Report the granted lifetime, not `claims.exp`, which is extended for the default token of a pod.
        let expiry = Timestamp::from_second(claims.iat).unwrap_or_default();
        let expiry = expiry.saturating_add(SignedDuration::from_secs(seconds)).unwrap_or(expiry);
        let status = json!({"token": token, "expirationTimestamp": time::print_time(expiry)});
        object::ensure_map(&mut request).insert("status".to_owned(), status);
        Ok(WriteResult { object: request, revision: 0, warnings })
    }

    /// Defaults and validates a TokenRequest, and checks that it matches the request path.
    fn prepare_request(&self, target: &Target<'_>, request: &mut Value) -> Result<(), Status> {
        for (field, expected) in [("name", target.name), ("namespace", target.namespace)] {
            let specified = object::str_at(request, &["metadata", field]).unwrap_or_default();
            if !specified.is_empty() && specified != expected {
                let detail = format!("must match the service account {field} if specified");
                let cause =
                    allocation::invalid(&format!("metadata.{field}"), &specified.into(), &detail);
                return Err(Status::invalid(target.kind(), target.name, &[cause]));
            }
            object::set_metadata(request, field, Some(expected.into()));
        }
        object::set_metadata(request, "creationTimestamp", Some(json!(self.now().time())));
        let spec = object::child_mut(object::ensure_map(request), "spec");
        if spec.get("audiences").and_then(Value::as_array).is_none_or(Vec::is_empty) {
            spec.insert("audiences".to_owned(), json!([self.config.issuer]));
        }
        // As in Kubernetes, 0 means unset.
        if spec.get("expirationSeconds").and_then(Value::as_i64).unwrap_or_default() == 0 {
            spec.insert("expirationSeconds".to_owned(), json!(DEFAULT_SECONDS));
        }
        let causes = validation::token::request(request);
        if causes.is_empty() { Ok(()) } else { Err(Status::invalid(target.kind(), "", &causes)) }
    }

    /// Builds the claims of the token that a validated TokenRequest asks for.
    fn build_claims(
        &self,
        target: &Target<'_>,
        request: &Value,
        account: &Value,
        view: &View,
    ) -> Result<Claims, Status> {
        let spec = object::at(request, &["spec"]);
        let audiences = object::list_at(spec, &["audiences"]).iter();
        let audiences = audiences.filter_map(Value::as_str).map(str::to_owned);
        let now = self.now().wall.as_second();
        let seconds = object::i64_at(spec, &["expirationSeconds"]).unwrap_or_default();
        let serviceaccount = reference_to(account);
        let mut claims = Claims {
            aud: audiences.collect(),
            exp: now.saturating_add(seconds.min(SECONDS_MAX)),
            iat: now,
            iss: self.config.issuer.clone(),
            jti: host_traits::uid(self.ids.random()),
            bound: BoundObjects {
                namespace: target.namespace.to_owned(),
                serviceaccount,
                ..BoundObjects::default()
            },
            nbf: now,
            sub: account_name(target.namespace, target.name),
        };
        bind(target, object::at(spec, &["boundObjectRef"]), view, &mut claims.bound)?;
        if claims.bound.pod.is_some() && seconds == POD_SECONDS && claims.is_for_the_api() {
            // Extend the default pod token, so that clients that read it only at startup keep working after an hour. It
            // still expires with the pod.
            claims.bound.warnafter = Some(claims.exp);
            claims.exp = now.saturating_add(SECONDS_MAX);
        }
        Ok(claims)
    }

    /// Returns the token-signing keys from local state.
    #[must_use]
    pub fn token_keys(&self) -> Option<Arc<Keys>> {
        self.keys.keys(&self.store.local())
    }

    /// Validates a token's claims against local state.
    pub fn check_token(&self, claims: &Claims) -> Result<(), TokenError> {
        service_account::check(claims, &self.store.local(), self.now().wall)
    }

    /// Validates a token's claims, retrying on the latest state if a bound object is missing. Another server may have
    /// just issued the token.
    ///
    /// # Errors
    /// The outer error is the store's; the inner one is the validation result.
    pub async fn check_token_fresh(
        &self,
        claims: &Claims,
    ) -> Result<Result<(), TokenError>, Status> {
        match self.check_token(claims) {
            Err(TokenError::Absent(..)) => {
                let view = self.view_or_last().await?;
                Ok(service_account::check(claims, &view, self.now().wall))
            }
            checked => Ok(checked),
        }
    }

    /// Handles a TokenReview.
    pub(super) async fn review_token(&self, spec: &Value) -> Result<Value, Status> {
        let token = object::str_at(spec, &["token"]).unwrap_or_default();
        if token.is_empty() {
            return Err(Status::bad_request("token is required for TokenReview in authentication"));
        }
        let requested = object::list_at(spec, &["audiences"]).iter();
        let requested: Vec<String> =
            requested.filter_map(Value::as_str).map(str::to_owned).collect();
        // A token that the service account keys do not verify may be an OIDC token.
        let Some(claims) = self.token_keys().and_then(|keys| keys.open(token)) else {
            return Ok(match self.review_oidc_token(token, requested).await {
                Ok(user) => authenticated_status(&user, std::slice::from_ref(&self.config.issuer)),
                Err(error) => json!({"user": {}, "error": error.to_string()}),
            });
        };
        let audiences = match intersect_audiences(&claims, &requested) {
            Ok(audiences) => self.check_token_fresh(&claims).await?.map(|()| audiences),
            Err(error) => Err(error),
        };
        Ok(match audiences {
            Ok(audiences) => authenticated_status(&service_account::user(&claims), &audiences),
            Err(error) => json!({"user": {}, "error": format!("[{error}]")}),
        })
    }

    /// Sets the OIDC providers.
    pub(crate) fn with_providers(mut self, providers: Arc<OidcProviders>) -> Self {
        self.providers = Some(providers);
        self
    }

    /// Reviews an OIDC token. It is valid only for the API audience.
    async fn review_oidc_token(
        &self,
        token: &str,
        audiences: Vec<String>,
    ) -> Result<User, OidcReviewError> {
        let providers = self.providers.as_ref().ok_or(SignInError::Unknown)?;
        let user = providers.verify_with_refresh(token).await?.user;
        if audiences.is_empty() || audiences.contains(&self.config.issuer) {
            return Ok(user);
        }
        Err(TokenError::Audience(vec![self.config.issuer.clone()], audiences).into())
    }
}

/// Returns the requested audiences that the token has. The default is the API audience.
fn intersect_audiences(claims: &Claims, requested: &[String]) -> Result<Vec<String>, TokenError> {
    let api = std::slice::from_ref(&claims.iss);
    let requested = if requested.is_empty() { api } else { requested };
    let common: Vec<String> =
        requested.iter().filter(|audience| claims.aud.contains(audience)).cloned().collect();
    if common.is_empty() {
        return Err(TokenError::Audience(claims.aud.clone(), requested.to_vec()));
    }
    Ok(common)
}

/// Builds the status of a successful TokenReview.
fn authenticated_status(user: &User, audiences: &[String]) -> Value {
    json!({"authenticated": true, "user": user_info(user), "audiences": audiences})
}

fn reference_to(object: &Value) -> ObjectRef {
    ObjectRef { name: object::name(object).to_owned(), uid: object::uid(object).to_owned() }
}

/// Binds a token to the object that the request names.
fn bind(
    target: &Target<'_>,
    reference: &Value,
    view: &View,
    bound: &mut BoundObjects,
) -> Result<(), Status> {
    if reference.is_null() {
        return Ok(());
    }
    let text = |field| object::str_at(reference, &[field]).unwrap_or_default();
    let get = |resource: &GroupResource, namespace: &str, name: &str| {
        let key = ObjectKey::new(resource.clone(), namespace, name);
        let object = view.get(&key.storage_key()).map(|record| parse(record));
        object.ok_or_else(|| Status::not_found(resource, name))
    };
    let name = text("name");
    let object = match (text("apiVersion"), text("kind")) {
        ("v1" | "", "Pod") => {
            let pod = get(&resources::PODS, target.namespace, name)?;
            let account = object::str_at(&pod, &["spec", "serviceAccountName"]);
            if account != Some(target.name) {
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                    target.name
                )));
            }
            if let Some(node) = object::str_at(&pod, &["spec", "nodeName"]) {
                let missing_node = ObjectRef { name: node.to_owned(), uid: String::new() };
                let node = get(&resources::NODES, "", node);
                bound.node = Some(node.map_or(missing_node, |node| reference_to(&node)));
            }
            bound.pod = Some(reference_to(&pod));
            pod
        }
        ("v1" | "", "Secret") => {
            let secret = get(&resources::SECRETS, target.namespace, name)?;
            bound.secret = Some(reference_to(&secret));
            secret
        }
        ("v1" | "", "Node") => {
            let node = get(&resources::NODES, "", name)?;
            bound.node = Some(reference_to(&node));
            node
        }
        (version, kind) => {
            let message = format!("cannot bind token to object of type {version}, Kind={kind}");
            return Err(Status::bad_request(message));
        }
    };
    let requested_uid = text("uid");
    if !requested_uid.is_empty() && requested_uid != object::uid(&object) {
        return Err(Status::conflict(
            &GroupResource::named("", text("kind")),
            name,
            &format!(
                "the UID in the bound object reference ({requested_uid}) does not match the UID in record. The object might have been deleted and then recreated"
            ),
        ));
    }
    Ok(())
}
