//! Validation of certificate signer names.

use super::{Path, Report};
use crate::names::{SUBDOMAIN_BYTES, dns_label};

/// Validates a name such as `example.com/signer`.
pub(crate) fn validate_name(report: &mut Report, path: &Path<'_>, signer: &str) {
    if signer.is_empty() {
        return report.required(path, "");
    }
    let Some((domain, name)) = signer.split_once('/').filter(|(_, name)| !name.contains('/'))
    else {
        let form =
            "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return report.invalid(path, signer, form);
    };
    for part in [domain, name] {
        if part.len() > SUBDOMAIN_BYTES {
            report.too_long(path, &format!("may not be more than {SUBDOMAIN_BYTES} bytes"));
        }
        let check_label = |label: &str| {
            let reason = dns_label(label).into_iter().next();
            reason.map(|reason| format!("validating label {label:?}: {reason}"))
        };
        if let Some(reason) = part.split('.').find_map(check_label) {
            report.invalid(path, part, &reason);
        }
    }
    if !domain.contains('.') {
        let detail = "should be a domain with at least two segments separated by dots";
        report.invalid(path, domain, detail);
    }
}
