//! PEM encoding of certificates (RFC 7468). The API server's admission parses their content.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// Placeholder for PEM text in validation errors. The text is long and may accidentally contain a private key.
pub const OMITTED: &str = "<value omitted>";

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";
/// Bytes per line of 64 base64 characters.
const LINE_BYTES: usize = 48;

/// An error in a PEM certificate list. Blocks are numbered from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// The block with this number is not a certificate, but for example a key.
    #[error("block {0} is not a CERTIFICATE")]
    Label(usize),
    /// The block with this number has no end line.
    #[error("block {0} has no END line")]
    Open(usize),
    /// The block with this number has content that is not base64, such as headers.
    #[error("block {0} is not valid base64")]
    Content(usize),
}

/// Decodes the certificates to DER, in order. Text between blocks is ignored.
///
/// # Errors
/// At the first block that is not a certificate.
pub fn read(text: &str) -> Result<Vec<Vec<u8>>, PemError> {
    let mut certificates = Vec::new();
    let mut lines = text.lines().map(str::trim);
    while let Some(first) = lines.find(|line| line.starts_with("-----BEGIN ")) {
        if first != BEGIN {
            return Err(PemError::Label(certificates.len()));
        }
        let mut encoded = String::new();
        loop {
            match lines.next().ok_or(PemError::Open(certificates.len()))? {
                END => break,
                line => encoded.push_str(line),
            }
        }
        certificates
            .push(STANDARD.decode(encoded).map_err(|_| PemError::Content(certificates.len()))?);
    }
    Ok(certificates)
}

/// Encodes certificates as strict PEM, with no text between them.
pub fn write(certificates: impl IntoIterator<Item = Vec<u8>>) -> String {
    let block = |der: Vec<u8>| {
        let lines: Vec<String> = der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line)).collect();
        format!("{BEGIN}\n{}\n{END}\n", lines.join("\n"))
    };
    certificates.into_iter().map(block).collect()
}

/// Reports whether a base64 field holds at least one certificate and no other PEM block.
pub(crate) fn is_encoded_bundle(field: &str) -> bool {
    let Ok(bytes) = STANDARD.decode(field) else { return false };
    read(&String::from_utf8_lossy(&bytes)).is_ok_and(|certificates| !certificates.is_empty())
}
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pem_parser_ignores_text_between_certificates() {
        let loose =
            format!("ours\r\n{BEGIN}\r\n AQ\r\nID\r\n{END}\r\n# theirs\n{BEGIN}\nBA==\n{END}");
        let found = read(&loose).expect("two");
        assert_eq!(write(found), format!("{BEGIN}\nAQID\n{END}\n{BEGIN}\nBA==\n{END}\n"));
        let long = write([vec![7; 49]]);
        assert_eq!(long.lines().map(str::len).collect::<Vec<_>>(), [BEGIN.len(), 64, 4, END.len()]);
        assert_eq!(read(&long), Ok(vec![vec![7; 49]]));
    }

    #[test]
    fn pem_error_identifies_the_invalid_block() {
        for (second, error) in [
            ("-----BEGIN PUBLIC KEY-----\nAQID\n".to_owned(), PemError::Label(1)),
            (format!("{BEGIN}\nAQID\n"), PemError::Open(1)),
            (format!("{BEGIN}\nName: value\n\nAQID\n{END}\n"), PemError::Content(1)),
        ] {
            assert_eq!(read(&format!("{}{second}", write([vec![1]]))), Err(error));
        }
    }
}
