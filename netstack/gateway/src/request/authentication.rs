//! Authentication by client certificate and by password. Every failure denies the request.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use podium_std_ext::MutexExt as _;
use ring::digest::{SHA256, digest};

use super::policy::{BROKEN, Reply};
use super::{CompiledPolicy, head};
use crate::connection::Client;
use crate::policy::{BasicAuth, ClientCertificate, Requirement};
use crate::template::Variables;
use crate::{passwords, path, table};

const CREDENTIAL_BYTES_MAX: usize = 1024;
const REMEMBERED_MAX: usize = 4096;

/// Computes one password hash at a time, and remembers the passwords that were right.
#[derive(Default)]
pub(crate) struct PasswordChecker {
    verified: Mutex<HashSet<Vec<u8>>>,
    /// Held while a hash is computed.
    hashing: Arc<tokio::sync::Mutex<()>>,
}

enum CertificateState {
    Absent,
    Valid,
    Invalid,
}

/// The user name and password of an `Authorization: Basic` header.
struct Credentials {
    decoded: Vec<u8>,
    colon: usize,
}

impl Credentials {
    fn parse(headers: &HeaderMap) -> Option<Self> {
        let header =
            headers.get(AUTHORIZATION).filter(|header| header.len() <= CREDENTIAL_BYTES_MAX)?;
        let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        let decoded = STANDARD.decode(encoded.trim()).ok()?;
        let colon = decoded.iter().position(|byte| *byte == b':')?;
        Some(Self { decoded, colon })
    }

    /// Returns `None` if the name is not UTF-8.
    fn user(&self) -> Option<&str> {
        str::from_utf8(&self.decoded[..self.colon]).ok()
    }

    fn password(&self) -> &[u8] {
        &self.decoded[self.colon + 1..]
    }
}

impl CompiledPolicy {
    /// Verifies the client's TLS certificate against `rule`, and passes the result to the backend in the `ssl-client-*`
    /// headers of ingress-nginx. The error is the reply that rejects the request.
    pub(super) fn check_certificate(
        &self,
        rule: &ClientCertificate,
        client: &Client,
        head: &mut Parts,
        variables: &Variables<'_>,
    ) -> Result<(), Reply> {
        let verifier =
            self.verifier.get_or_init(|| rule.build_verifier()).as_ref().ok_or(BROKEN)?;
        let peer = client.certificate.as_deref();
        // The handshake for another host may not have asked for a certificate.
        if peer.is_none()
            && client
                .server_name
                .as_ref()
                .is_some_and(|name| !name.is_empty() && name != variables.host)
        {
            return Err(StatusCode::MISDIRECTED_REQUEST.into());
        }
        let state = match peer {
            None => CertificateState::Absent,
            Some(peer) if peer.verify(verifier, rule.intermediates_max) => CertificateState::Valid,
            Some(_) => CertificateState::Invalid,
        };
        let result = match (state, rule.requirement) {
            (CertificateState::Valid, _) => "SUCCESS",
            (CertificateState::Absent, Requirement::ValidOrAbsent | Requirement::None) => "NONE",
            (CertificateState::Invalid, Requirement::None) => {
                "FAILED:unable to verify the certificate"
            }
            _ => {
                let page = rule.error_page.as_ref().ok_or(StatusCode::BAD_REQUEST)?;
                return Err(Reply::redirect(
                    StatusCode::FOUND,
                    page.expand_header(head, variables)?,
                ));
            }
        };
        if let Some(pattern) = &rule.subject_pattern {
            let regex = self
                .subject_regex
                .get_or_init(|| table::expression(pattern).ok())
                .as_ref()
                .ok_or(BROKEN)?;
            if !peer.is_some_and(|peer| regex.is_match(&peer.subject)) {
                return Err(StatusCode::FORBIDDEN.into());
            }
        }
        let forwarded = if rule.is_forwarded { peer } else { None };
        for (name, value) in [
            ("ssl-client-verify", Some(result.to_owned())),
            ("ssl-client-subject-dn", peer.map(|peer| peer.subject.clone())),
            ("ssl-client-issuer-dn", peer.map(|peer| peer.issuer.clone())),
            ("ssl-client-cert", forwarded.map(|peer| path::escape(&peer.format_pem()))),
        ] {
            head::remove_all_spellings(&mut head.headers, name);
            if let Some(value) = value {
                head.headers.insert(name, value.try_into().map_err(|_| BROKEN)?);
            }
        }
        Ok(())
    }

    pub(super) async fn check_password(
        &self,
        rule: &BasicAuth,
        checker: &PasswordChecker,
        headers: &HeaderMap,
    ) -> Result<(), Reply> {
        if self.verify_password(rule, checker, headers).await {
            return Ok(());
        }
        let challenge =
            format!("Basic realm=\"{}\"", rule.realm.replace('\\', "\\\\").replace('"', "\\\""));
        Err(Reply {
            status: StatusCode::UNAUTHORIZED,
            headers: vec![(WWW_AUTHENTICATE, challenge.try_into().map_err(|_| BROKEN)?)],
            body: None,
        })
    }

    /// Whether the request has the right password of a listed user.
    async fn verify_password(
        &self,
        rule: &BasicAuth,
        checker: &PasswordChecker,
        headers: &HeaderMap,
    ) -> bool {
        let Some(credentials) = Credentials::parse(headers) else { return false };
        let Some(hash) = credentials.user().and_then(|user| rule.users.0.get(user)).cloned() else {
            return false;
        };
        let password = credentials.password().to_vec();
        // Password hashes are slow to compute, so a digest of each verified pair is cached.
        let key = digest(&SHA256, &[hash.as_bytes(), b"\n", &password].concat()).as_ref().to_vec();
        if checker.verified.lock_unpoisoned().contains(&key) {
            return true;
        }
        // Each route has one place in the queue, so that guesses at one do not lock out the users of others.
        let _route_guard = self.password_queue.lock().await;
        let hashing_guard = Arc::clone(&checker.hashing).lock_owned().await;
        // The guard stays with the computation, which continues if the request is cancelled.
        let task = podium_tasks::spawn_blocking(move || {
            (passwords::verify(&password, &hash), hashing_guard)
        });
        let Ok((is_correct, _)) = task.await else { return false };
        let mut verified = checker.verified.lock_unpoisoned();
        if verified.len() >= REMEMBERED_MAX {
            verified.clear();
        }
        if is_correct {
            verified.insert(key);
        }
        is_correct
    }
}
