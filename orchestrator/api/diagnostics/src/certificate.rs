//! Checks the certificates of Ingresses and Gateways, and the cluster CA, for expiry, wrong names and failed renewals.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use podium_types::kind::resources::{CONFIG_MAPS, SECRETS};
use podium_types::namespace::SYSTEM;
use podium_views::{ConfigMap, Secret};
use serde_json::Value;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

use crate::Reason;
use crate::namespace::{NamespaceView, ObjectCache};
use crate::objects::into_view;
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote};

pub(crate) const AUTHORITY: &str = "ca";
const DAY_SECONDS: i64 = 86_400;

/// Reports the latest ACME order for an Ingress or Gateway, if it failed.
pub(crate) fn check_order(view: &NamespaceView<'_>, object: &Value) -> Option<Finding> {
    let failure = view.latest_event(object, "CertificateFailed")?;
    let success = view.latest_event(object, "CertificateIssued");
    let next =
        "Check that the hosts resolve to the cluster, and that the ACME server can reach port 80";
    let finding = Finding::new(Reason::CertificateFailed, quote(&failure.message), next);
    success.is_none_or(|success| success.last < failure.last).then(|| finding.since(failure.first))
}

/// Reports a TLS Secret whose certificate has expired or expires soon. The gateway reports one that is unusable.
pub(crate) fn check_secret(view: &NamespaceView<'_>, name: &str) -> Option<Finding> {
    let leaf = read_leaf(view, name)?;
    let subject = format!("the certificate in Secret {}", quote(name));
    check_expiry(
        &leaf,
        view.cache.context.now,
        21 * DAY_SECONDS,
        &subject,
        "Renew it, or check its issuer",
    )
}

/// Reports a host for which none of the certificates in these Secrets is valid.
pub(crate) fn check_host(
    view: &NamespaceView<'_>,
    secrets: &[&str],
    host: &str,
) -> Option<Finding> {
    let mut names = Vec::new();
    for secret in secrets {
        names.extend(list_dns_names(&read_leaf(view, secret)?)?);
    }
    if secrets.is_empty() || names.iter().any(|name| covers_host(name, host)) {
        return None;
    }
    let valid_for = if names.is_empty() {
        "has no subjectAltName".to_owned()
    } else {
        format!("is for {}", names.join(", "))
    };
    let because = format!(
        "the certificate in Secret {} {}, so clients reject it for {}",
        quote(&secrets.join(" or ")),
        quote(&valid_for),
        quote(host)
    );
    Some(Finding::new(
        Reason::CertificateInvalid,
        because,
        "Use a certificate that has this host in its subjectAltName",
    ))
}

fn read_leaf(view: &NamespaceView<'_>, secret: &str) -> Option<Pem> {
    let secret = into_view::<Secret>(view.get(SECRETS, secret)?);
    let chain = STANDARD.decode(secret.data.get("tls.crt")?).ok()?;
    Pem::iter_from_buffer(&chain).next()?.ok()
}

/// Lists the host names of a certificate. Without subjectAltName, some clients still accept the common name.
fn list_dns_names(leaf: &Pem) -> Option<Vec<String>> {
    let certificate = leaf.parse_x509().ok()?;
    let Some(extension) = certificate.subject_alternative_name().ok()? else {
        let common_names = certificate.subject().iter_common_name();
        return Some(
            common_names.filter_map(|name| Some(name.as_str().ok()?.to_owned())).collect(),
        );
    };
    let names = extension.value.general_names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    });
    Some(names.collect())
}

/// A wildcard stands for exactly one label (RFC 9525, 6.3).
fn covers_host(name: &str, host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    name.eq_ignore_ascii_case(host)
        || name
            .strip_prefix("*.")
            .zip(parent)
            .is_some_and(|(domain, parent)| domain.eq_ignore_ascii_case(parent))
}

/// Reports a certificate of the cluster CA that has expired or expires within half a year.
pub(crate) fn check_authority(cache: &ObjectCache<'_>) -> Option<Trouble> {
    let bundle = read_authority_bundle(cache)?;
    let mut roots = Pem::iter_from_buffer(bundle.as_bytes()).map_while(Result::ok);
    let next = "Run `podium key rotate ca`. This finding remains until the old CA is retired";
    let finding = roots.find_map(|root| {
        check_expiry(&root, cache.context.now, 180 * DAY_SECONDS, "its certificate", next)
    })?;
    let subject = ObjectRef::new("Cluster", "", AUTHORITY);
    Some(finding.into_trouble(&subject, "The cluster CA must be replaced"))
}

fn read_authority_bundle(cache: &ObjectCache<'_>) -> Option<String> {
    into_view::<ConfigMap>(cache.get(CONFIG_MAPS, SYSTEM, "kube-root-ca.crt")?)
        .data
        .remove("ca.crt")
}

/// Reports a certificate that has expired, or expires within `notice_seconds`. Issuers renew with a third of the
/// lifetime left, so the notice is at most a quarter of it.
fn check_expiry(
    pem: &Pem,
    now: Timestamp,
    notice_seconds: i64,
    subject: &str,
    next: &'static str,
) -> Option<Finding> {
    let validity = pem.parse_x509().ok()?.validity().clone();
    let expiry = Timestamp::from_second(validity.not_after.timestamp()).ok()?;
    let lifetime = expiry.as_second().saturating_sub(validity.not_before.timestamp());
    if expiry < now {
        let finding = Finding::new(
            Reason::CertificateInvalid,
            format!("{subject} expired at {expiry}"),
            next,
        );
        return Some(finding.with_severity(Severity::Critical).since(Some(expiry)));
    }
    let is_near =
        expiry.as_second().saturating_sub(now.as_second()) < notice_seconds.min(lifetime / 4);
    is_near.then(|| {
        Finding::new(Reason::CertificateExpiring, format!("{subject} expires at {expiry}"), next)
    })
}

/// Reports that [`check_authority`] had no certificate to check.
pub(crate) fn check_authority_readable(cache: &ObjectCache<'_>) -> Option<Trouble> {
    let bundle = read_authority_bundle(cache).unwrap_or_default();
    let root = Pem::iter_from_buffer(bundle.as_bytes()).next().and_then(Result::ok);
    if root.is_some_and(|root| root.parse_x509().is_ok()) {
        return None;
    }
    let finding = Finding::new(
        Reason::Incomplete,
        "the ConfigMap kube-system/kube-root-ca.crt has no certificate",
        "Delete the ConfigMap, so that the cluster recreates it",
    );
    Some(
        finding.into_trouble(
            &ObjectRef::new("Cluster", "", AUTHORITY),
            "The cluster CA was not checked",
        ),
    )
}
