//! Certificates as text (RFC 7468). What is in them is read by the API's admission.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// What a refusal quotes in the place of such a text, which is long and may hold a key by mistake.
pub const OMITTED: &str = "<value omitted>";

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";
/// So many bytes make a line of 64 letters.
const LINE_BYTES: usize = 48;

/// Why a text is no row of certificates. Blocks are counted from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PemError {
    /// A key, for example.
    #[error("block {0} is no CERTIFICATE")]
    Label(usize),
    /// The text is cut off.
    #[error("block {0} has no end")]
    Open(usize),
    /// Headers are such.
    #[error("block {0} holds something else than base64")]
    Content(usize),
}

/// The certificates of a text in DER, in its order. What stands between them is passed over.
///
/// # Errors
/// At the first block that is something else.
pub fn read(text: &str) -> Result<Vec<Vec<u8>>, PemError> {
    let (mut all, mut lines) = (Vec::new(), text.lines().map(str::trim));
    while let Some(first) = lines.find(|line| line.starts_with("-----BEGIN ")) {
        if first != BEGIN {
            return Err(PemError::Label(all.len()));
        }
        let mut letters = String::new();
        loop {
            match lines.next().ok_or(PemError::Open(all.len()))? {
                END => break,
                line => letters.push_str(line),
            }
        }
        all.push(STANDARD.decode(letters).map_err(|_| PemError::Content(all.len()))?);
    }
    Ok(all)
}

/// These certificates in the strict form, with nothing between them.
pub fn write(certificates: impl IntoIterator<Item = Vec<u8>>) -> String {
    let block = |der: Vec<u8>| {
        let lines: Vec<String> = der.chunks(LINE_BYTES).map(|line| STANDARD.encode(line)).collect();
        format!("{BEGIN}\n{}\n{END}\n", lines.join("\n"))
    };
    certificates.into_iter().map(block).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_certificates_of_a_text_are_kept() {
        let loose =
            format!("ours\r\n{BEGIN}\r\n AQ\r\nID\r\n{END}\r\n# theirs\n{BEGIN}\nBA==\n{END}");
        let found = read(&loose).expect("two");
        assert_eq!(write(found), format!("{BEGIN}\nAQID\n{END}\n{BEGIN}\nBA==\n{END}\n"));
        let long = write([vec![7; 49]]);
        assert_eq!(long.lines().map(str::len).collect::<Vec<_>>(), [BEGIN.len(), 64, 4, END.len()]);
        assert_eq!(read(&long), Ok(vec![vec![7; 49]]));
    }

    #[test]
    fn a_block_that_is_no_certificate_is_named() {
        for (second, error) in [
            ("-----BEGIN PUBLIC KEY-----\nAQID\n".to_owned(), PemError::Label(1)),
            (format!("{BEGIN}\nAQID\n"), PemError::Open(1)),
            (format!("{BEGIN}\nName: value\n\nAQID\n{END}\n"), PemError::Content(1)),
        ] {
            assert_eq!(read(&format!("{}{second}", write([vec![1]]))), Err(error));
        }
    }
}
