//! API client certificates for approved CertificateSigningRequests.
//!
//! The requested subject is copied verbatim, since the approver has reviewed it, and may contain any number of groups.
//! The library used for other certificates allows one value per attribute, so this module encodes the DER itself (RFC
//! 5280, 4.1).

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_api::authentication::certificate_request::CertificateRequest;
use rcgen::SigningKey as _;
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer as _, ParsedExtension, X509Certificate};
use yasna::models::{GeneralizedTime, ObjectIdentifier, UTCTime};
use yasna::{DERWriter, DERWriterSeq, Tag, construct_der};

use super::CertificateAuthority;

/// Maximum lifetime. Only expiry or CA rotation invalidates such a certificate.
pub(crate) const CLIENT_LIFETIME: time::Duration = time::Duration::days(365);
/// As in Kubernetes. Clients derive their renewal time from the validity period.
const BACKDATING: time::Duration = time::Duration::minutes(5);

const ECDSA_WITH_SHA256: [u64; 7] = [1, 2, 840, 10045, 4, 3, 2];
const KEY_USAGE: [u64; 4] = [2, 5, 29, 15];
const ALTERNATIVE_NAMES: [u64; 4] = [2, 5, 29, 17];
const BASIC_CONSTRAINTS: [u64; 4] = [2, 5, 29, 19];
const AUTHORITY_KEY_IDENTIFIER: [u64; 4] = [2, 5, 29, 35];
const EXTENDED_KEY_USAGE: [u64; 4] = [2, 5, 29, 37];
const CLIENT_AUTH: [u64; 9] = [1, 3, 6, 1, 5, 5, 7, 3, 2];
/// The first year that X.509 encodes as GeneralizedTime instead of UTCTime.
const FIRST_GENERALIZED_TIME_YEAR: i32 = 2050;

/// A client certificate to sign.
pub(crate) struct ClientCertRequest {
    pub(crate) request: CertificateRequest,
    /// Whether to set keyEncipherment, which old RSA clients use.
    pub(crate) enciphers_keys: bool,
    pub(crate) until: OffsetDateTime,
}

impl CertificateAuthority {
    /// Signs a client certificate and returns it in PEM.
    pub(crate) fn sign_client(&self, client: &ClientCertRequest) -> anyhow::Result<String> {
        let roots = self.roots();
        let der = roots.signer.key.der()?;
        let parsed = X509Certificate::from_der(&der).ok();
        let (_, authority) = parsed.context("cannot parse the cluster CA certificate")?;
        let mut serial = podium_std_ext::draw_unique().to_be_bytes();
        // Make the serial positive, without leading zeros.
        serial[0] = (serial[0] & 0x7f) | 0x40;
        let not_before = OffsetDateTime::now_utc().saturating_sub(BACKDATING);
        let key_id =
            authority.iter_extensions().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
                _ => None,
            });
        let key_id = key_id.context("the cluster CA certificate has no key identifier")?;
        let to_be_signed = construct_der(|writer| {
            writer.write_sequence(|writer| {
                writer.next().write_tagged(Tag::context(0), |writer| writer.write_u8(2));
                writer.next().write_bigint_bytes(&serial, true);
                write_algorithm(writer.next());
                writer.next().write_der(authority.subject().as_raw());
                writer.next().write_sequence(|writer| {
                    write_date(writer.next(), not_before);
                    write_date(writer.next(), client.until);
                });
                writer.next().write_der(&client.request.subject);
                writer.next().write_der(&client.request.key);
                writer.next().write_tagged(Tag::context(3), |writer| {
                    writer.write_sequence(|writer| write_extensions(writer, client, key_id));
                });
            });
        });
        let signature = roots.signer.key.key()?.sign(&to_be_signed)?;
        let certificate = construct_der(|writer| {
            writer.write_sequence(|writer| {
                writer.next().write_der(&to_be_signed);
                write_algorithm(writer.next());
                writer.next().write_bitvec_bytes(&signature, signature.len() * 8);
            });
        });
        Ok(pem(&certificate))
    }
}

fn write_algorithm(writer: DERWriter<'_>) {
    writer.write_sequence(|writer| {
        writer.next().write_oid(&ObjectIdentifier::from_slice(&ECDSA_WITH_SHA256));
    });
}

fn write_date(writer: DERWriter<'_>, date: OffsetDateTime) {
    // Certificates have no fractional seconds.
    let date = date.replace_nanosecond(0).unwrap_or(date);
    if date.year() < FIRST_GENERALIZED_TIME_YEAR {
        writer.write_utctime(&UTCTime::from_datetime(date));
    } else {
        writer.write_generalized_time(&GeneralizedTime::from_datetime(date));
    }
}

fn write_extensions(
    writer: &mut DERWriterSeq<'_>,
    client: &ClientCertRequest,
    authority_key_id: &[u8],
) {
    let identifier = construct_der(|writer| {
        writer.write_sequence(|writer| {
            writer.next().write_tagged_implicit(Tag::context(0), |writer| {
                writer.write_bytes(authority_key_id);
            });
        });
    });
    write_extension(writer.next(), &AUTHORITY_KEY_IDENTIFIER, false, &identifier);
    // From the left, bit 0 is digitalSignature and bit 2 is keyEncipherment. Trailing zero bits are omitted.
    let (usage, bits) = if client.enciphers_keys { (0b1010_0000, 3) } else { (0b1000_0000, 1) };
    let usage = construct_der(|writer| writer.write_bitvec_bytes(&[usage], bits));
    write_extension(writer.next(), &KEY_USAGE, true, &usage);
    let purpose = construct_der(|writer| {
        writer.write_sequence(|writer| {
            writer.next().write_oid(&ObjectIdentifier::from_slice(&CLIENT_AUTH));
        });
    });
    write_extension(writer.next(), &EXTENDED_KEY_USAGE, false, &purpose);
    // cA defaults to false, so the sequence is empty.
    let constraints = construct_der(|writer| writer.write_sequence(|_| {}));
    write_extension(writer.next(), &BASIC_CONSTRAINTS, true, &constraints);
    if let Some(names) = &client.request.alternative_names {
        write_extension(writer.next(), &ALTERNATIVE_NAMES, false, names);
    }
}

fn write_extension(writer: DERWriter<'_>, name: &[u64], is_critical: bool, value: &[u8]) {
    writer.write_sequence(|writer| {
        writer.next().write_oid(&ObjectIdentifier::from_slice(name));
        if is_critical {
            writer.next().write_bool(true);
        }
        writer.next().write_bytes(value);
    });
}

/// Encodes DER as PEM, in lines of 64 characters (RFC 7468).
pub(super) fn pem(der: &[u8]) -> String {
    let mut text = "-----BEGIN CERTIFICATE-----\n".to_owned();
    for line in STANDARD.encode(der).as_bytes().chunks(64) {
        text.extend(line.iter().copied().map(char::from));
        text.push('\n');
    }
    text.push_str("-----END CERTIFICATE-----\n");
    text
}
