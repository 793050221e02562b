//! Renewal times and retry backoff for ACME certificates. Times are Unix seconds.

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_routes::acme::{CertificateRequest, Issuer};
use podium_types::ObjectKey;
use serde_json::Value;
use x509_parser::extensions::GeneralName;

use super::{is_from, secret_data};

/// The initial backoff after an ACME attempt. It doubles each time, which stays within Let's Encrypt's limit of five
/// failed validations per hour.
const BACKOFF_SECONDS_MIN: i64 = 150;
const BACKOFF_SECONDS_MAX: i64 = 6 * 3600;
const DAY_SECONDS: i64 = 24 * 3600;

/// The most recent attempt for each Secret. Successful attempts back off too, in case another controller keeps deleting
/// the Secret.
#[derive(Default)]
pub(super) struct Schedule {
    issuer: Option<Issuer>,
    attempts: BTreeMap<ObjectKey, Attempt>,
    advice: BTreeMap<ObjectKey, Advice>,
}

/// What the server has said about a certificate (ARI, RFC 9773).
#[derive(Default)]
struct Advice {
    renew_at: Option<i64>,
    ask_at: i64,
}

struct Attempt {
    hosts: BTreeSet<String>,
    backoff_seconds: i64,
    retry_at: i64,
}

impl Schedule {
    /// Selects a certificate to order now, and records the attempt. A change of the issuer or the hosts resets the
    /// backoff.
    pub(super) fn next<'a>(
        &mut self,
        issuer: &Issuer,
        requests: &'a BTreeMap<ObjectKey, CertificateRequest>,
        secret: impl Fn(&ObjectKey) -> Option<Value>,
        now: i64,
    ) -> Option<(&'a ObjectKey, &'a CertificateRequest)> {
        if self.issuer.replace(issuer.clone()).as_ref() != Some(issuer) {
            self.attempts.clear();
            self.advice.clear();
        }
        self.attempts.retain(|key, attempt| {
            requests.get(key).is_some_and(|request| request.hosts == attempt.hosts)
        });
        let mut due = Vec::new();
        for (key, request) in requests {
            let retry_at = self.attempts.get(key).map(|attempt| attempt.retry_at);
            if retry_at > Some(now) {
                continue;
            }
            let current = secret(key).filter(|secret| is_from(secret, issuer));
            let renew_at = current.and_then(|secret| renewal_time(&secret, &request.hosts));
            let renew_at = renew_at.map(|default| {
                self.advice.get(key).and_then(|advice| advice.renew_at).unwrap_or(default)
            });
            if renew_at > Some(now) {
                self.attempts.remove(key);
            } else {
                // Renewals go first and retries last, so that failing requests cannot make a certificate expire.
                due.push(((renew_at.is_none(), retry_at), key, request));
            }
        }
        let (_, key, request) = due.into_iter().min_by_key(|(priority, ..)| *priority)?;
        let last_backoff_seconds =
            self.attempts.get(key).map_or(0, |attempt| attempt.backoff_seconds);
        let backoff_seconds =
            last_backoff_seconds.saturating_mul(2).clamp(BACKOFF_SECONDS_MIN, BACKOFF_SECONDS_MAX);
        let hosts = request.hosts.clone();
        let retry_at = now.saturating_add(backoff_seconds);
        self.attempts.insert(key.clone(), Attempt { hosts, backoff_seconds, retry_at });
        Some((key, request))
    }

    /// Selects a certificate about which to ask the server now.
    pub(super) fn select_for_renewal_query<'a>(
        &mut self,
        requests: &'a BTreeMap<ObjectKey, CertificateRequest>,
        now: i64,
    ) -> Option<&'a ObjectKey> {
        self.advice.retain(|key, _| requests.contains_key(key));
        let key = requests
            .keys()
            .find(|key| self.advice.get(key).is_none_or(|advice| advice.ask_at <= now))?;
        self.advice.entry(key.clone()).or_default().ask_at =
            now.saturating_add(BACKOFF_SECONDS_MAX);
        Some(key)
    }

    /// Plans the renewal for the middle of the window that the server suggests.
    pub(super) fn follow_advice(
        &mut self,
        key: &ObjectKey,
        [start, end]: [i64; 2],
        valid_seconds: i64,
        now: i64,
    ) {
        let advice = Advice {
            renew_at: (start < end).then(|| start.midpoint(end)),
            ask_at: now.saturating_add(valid_seconds.clamp(60, DAY_SECONDS)),
        };
        self.advice.insert(key.clone(), advice);
    }

    pub(super) fn forget_advice(&mut self, key: &ObjectKey) {
        self.advice.remove(key);
    }

    /// Delays the next attempt as a `Retry-After` header asks, by a week at most.
    pub(super) fn postpone(&mut self, key: &ObjectKey, header: &str, now: i64) {
        let Some(attempt) = self.attempts.get_mut(key) else { return };
        // After an invalid header, the ordinary backoff applies.
        let Some(seconds) = parse_retry_after(header, now) else { return };
        attempt.retry_at = attempt.retry_at.max(now.saturating_add(seconds.min(7 * DAY_SECONDS)));
    }
}

/// Returns the seconds from `now` that a `Retry-After` header specifies, as a number or as a date.
fn parse_retry_after(header: &str, now: i64) -> Option<i64> {
    if let Ok(seconds) = header.parse() {
        return Some(seconds);
    }
    let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(header).ok()?;
    Some(date.as_second().saturating_sub(now))
}

/// Returns the time at which a third of the certificate's lifetime remains, or `None` if it does not cover all hosts.
fn renewal_time(secret: &Value, hosts: &BTreeSet<String>) -> Option<i64> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(&secret_data(secret, "tls.crt")).ok()?;
    let leaf = pem.parse_x509().ok()?;
    let names = &leaf.subject_alternative_name().ok()??.value.general_names;
    let start = leaf.validity().not_before.timestamp();
    let end = leaf.validity().not_after.timestamp();
    let covers_hosts = hosts.iter().all(|host| names.contains(&GeneralName::DNSName(host)));
    covers_hosts.then(|| end.saturating_sub(end.saturating_sub(start) / 3))
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use podium_types::kind::resources::SECRETS;
    use serde_json::json;

    use super::super::DIRECTORY;
    use super::*;

    const DAY: i64 = 86_400;

    fn orders(
        schedule: &mut Schedule,
        directory: &str,
        host: &str,
        secret: Option<&Value>,
        now: i64,
    ) -> bool {
        let issuer = Issuer {
            dns: podium_gateway_routes::acme::DnsSettings::default(),
            directory: directory.to_owned(),
            email: String::new(),
            ca_bundle: String::new(),
        };
        let request =
            CertificateRequest { hosts: [host.to_owned()].into(), requesters: Vec::new() };
        let requests = [(ObjectKey::new(SECRETS, "shop", "tls"), request)].into();
        schedule.next(&issuer, &requests, |_| secret.cloned(), now).is_some()
    }

    #[test]
    fn certificate_is_replaced_when_old_or_for_another_host_or_issuer() {
        let mut parameters = rcgen::CertificateParams::new(["a.test".to_owned()]).expect("names");
        parameters.not_before = rcgen::date_time_ymd(1970, 1, 1);
        parameters.not_after = rcgen::date_time_ymd(1970, 1, 31);
        let leaf = parameters.self_signed(&rcgen::KeyPair::generate().expect("a key"));
        let chain = STANDARD.encode(leaf.expect("a certificate").pem());
        let secret =
            json!({"metadata": {"annotations": {DIRECTORY: "one"}}, "data": {"tls.crt": chain}});
        let is_due = |directory, host, now| {
            orders(&mut Schedule::default(), directory, host, Some(&secret), now)
        };
        assert!(!is_due("one", "a.test", 20 * DAY - 1));
        assert!(is_due("one", "a.test", 20 * DAY));
        assert!(is_due("one", "b.test", 0));
        assert!(is_due("two", "a.test", 0));
    }

    #[test]
    fn attempts_back_off_until_the_request_changes() {
        let mut schedule = Schedule::default();
        let attempts = (0..3600).filter(|now| orders(&mut schedule, "one", "a.test", None, *now));
        assert_eq!(attempts.collect::<Vec<_>>(), [0, 150, 450, 1050, 2250]);
        assert!(orders(&mut schedule, "one", "b.test", None, 3600));
        assert!(orders(&mut schedule, "two", "b.test", None, 3600));
    }

    #[test]
    fn renewal_follows_the_suggested_window_and_retry_after() {
        use base64::Engine as _;
        let (directory, email, ca_bundle, dns) = Default::default();
        let issuer = Issuer { directory, email, ca_bundle, dns };
        let key = ObjectKey::new(podium_types::kind::resources::SECRETS, "shop", "tls");
        let requests = BTreeMap::from([(
            key.clone(),
            CertificateRequest { hosts: ["a.test".to_owned()].into(), requesters: Vec::new() },
        )]);
        let chain = super::super::STANDARD
            .encode(rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap().cert.pem());
        let secret = serde_json::json!({"metadata": {"annotations": {super::super::DIRECTORY: ""}}, "data": {"tls.crt": chain}});
        let is_due = |schedule: &mut Schedule, now| {
            schedule.next(&issuer, &requests, |_| Some(secret.clone()), now).is_some()
        };
        let schedule = &mut Schedule::default();
        assert!(!is_due(schedule, 5000));
        schedule.follow_advice(&key, [1000, 3000], 600, 0);
        assert_eq!(
            [599, 600, 601].map(|now| schedule.select_for_renewal_query(&requests, now).is_some()),
            [false, true, false]
        );
        assert_eq!([1999, 2000].map(|now| is_due(schedule, now)), [false, true]);
        for (header, time) in [("5000", 7000), ("Fri, 02 Jan 1970 00:00:00 GMT", DAY_SECONDS)] {
            schedule.postpone(&key, header, 2000);
            assert_eq!(
                [time - 1, time].map(|now| is_due(schedule, now)),
                [false, true],
                "{header}"
            );
        }
    }
}
