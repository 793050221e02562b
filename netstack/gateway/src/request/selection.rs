//! Chooses a request's target and endpoint by its session cookie, its canary settings and its hash key. All nodes
//! choose alike.

use std::collections::HashMap;
use std::net::SocketAddr;

use http::HeaderValue;
use http::request::Parts;
use ring::digest::{SHA256, digest};

use super::CompiledPolicy;
use crate::policy::StickyCookie;
use crate::routing::Action;
use crate::table::{self, StringMatch};
use crate::template::{Variables, find_cookies};

const PRIMARY: usize = 0;
const CANARY: usize = 1;
/// The most endpoints in one session cookie.
const SESSIONS_MAX: usize = 16;

impl CompiledPolicy {
    /// Returns the index of the target (primary or canary) and the endpoint, each `None` unless the request determines
    /// it. A session cookie decides both. Otherwise the canary rules choose the target, and rendezvous hashing the
    /// endpoint.
    pub(super) fn select(
        &self,
        action: &Action,
        head: &Parts,
        variables: &Variables<'_>,
    ) -> (Option<usize>, Option<SocketAddr>) {
        if let Some((target, endpoint)) =
            self.spec.sticky_cookie.as_ref().and_then(|cookie| find_session(cookie, action, head))
        {
            return (Some(target), Some(endpoint));
        }
        let target = self.select_canary(action, head);
        let key = self.spec.hash_key.as_ref().map(|key| key.expand(head, variables));
        let endpoint = key.and_then(|key| {
            list_endpoints(action, target.unwrap_or(PRIMARY))
                .into_iter()
                .max_by_key(|endpoint| hash(&key, *endpoint))
        });
        (target, endpoint)
    }

    /// Chooses the primary or the canary target by the request's header or else its cookie. Returns `None` to leave the
    /// choice to the weights.
    fn select_canary(&self, action: &Action, head: &Parts) -> Option<usize> {
        let canary = self.spec.canary.as_ref()?;
        if list_endpoints(action, CANARY).is_empty() {
            return Some(PRIMARY);
        }
        let parse_choice = |value: &str| match value {
            "always" => Some(CANARY),
            "never" => Some(PRIMARY),
            _ => None,
        };
        let header = canary.header.as_ref().and_then(|name| head.headers.get(name)?.to_str().ok());
        let by_header = header.and_then(|value| match &canary.header_value {
            None => parse_choice(value),
            Some(StringMatch::Exact(expected)) => (value == expected).then_some(CANARY),
            Some(StringMatch::Like(pattern)) => self
                .canary_regex
                .get_or_init(|| table::expression(pattern).ok())
                .as_ref()?
                .is_match(value)
                .then_some(CANARY),
        });
        by_header
            .or_else(|| find_cookies(&head.headers, canary.cookie.as_ref()?).find_map(parse_choice))
    }
}

/// A cookie may span rules with different Services, so its value lists a hash for each endpoint, newest first.
pub(super) fn read_sessions(cookie: &StickyCookie, head: &Parts) -> Vec<u64> {
    let hashes = find_cookies(&head.headers, &cookie.name)
        .flat_map(|value| value.split('.').take(SESSIONS_MAX));
    hashes.filter_map(|hash| u64::from_str_radix(hash, 16).ok()).collect()
}

fn find_session(
    cookie: &StickyCookie,
    action: &Action,
    head: &Parts,
) -> Option<(usize, SocketAddr)> {
    let sessions = read_sessions(cookie, head);
    if sessions.is_empty() {
        return None;
    }
    let endpoints = (0..action.spec.targets.len()).flat_map(|target| {
        list_endpoints(action, target).into_iter().map(move |endpoint| (target, endpoint))
    });
    let by_hash: HashMap<u64, _> = endpoints
        .rev()
        .map(|(target, endpoint)| (hash(&cookie.salt, endpoint), (target, endpoint)))
        .collect();
    sessions.iter().find_map(|session| by_hash.get(session)).copied()
}

pub(super) fn format_cookie(
    cookie: &StickyCookie,
    endpoint: SocketAddr,
    others: &[u64],
    is_secure: bool,
) -> Option<HeaderValue> {
    let secure = if is_secure && !cookie.attributes.contains("; Secure") { "; Secure" } else { "" };
    let sessions = std::iter::once(hash(&cookie.salt, endpoint)).chain(others.iter().copied());
    let hashes: Vec<String> =
        sessions.take(SESSIONS_MAX).map(|hash| format!("{hash:016x}")).collect();
    format!("{}={}{}{secure}", cookie.name, hashes.join("."), cookie.attributes).try_into().ok()
}

fn list_endpoints(action: &Action, target: usize) -> Vec<SocketAddr> {
    let pool =
        action.spec.targets.get(target).and_then(|target| action.pool(target.backend.as_ref()?));
    pool.map(|pool| pool.addresses()).unwrap_or_default()
}

fn hash(key: &str, endpoint: SocketAddr) -> u64 {
    let sum = digest(&SHA256, format!("{key:.1024} {endpoint}").as_bytes());
    sum.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
}
