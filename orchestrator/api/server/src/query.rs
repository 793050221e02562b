//! Query string parsing and percent-decoding.

use crate::status::Status;

/// The parameters of a URL query, as names and values in their original order. Names may repeat.
#[derive(Debug, Default, Clone)]
pub(crate) struct Query {
    pairs: Vec<(String, String)>,
}

/// Whether Go's `time.ParseDuration` accepts the text.
fn is_duration(text: &str) -> bool {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let mut numbers = unsigned.split(char::is_alphabetic).filter(|part| !part.is_empty());
    let is_numeric = |letter: char| letter.is_ascii_digit() || letter == '.';
    let mut units = unsigned.split(is_numeric).filter(|part| !part.is_empty());
    unsigned == "0"
        || unsigned.starts_with(is_numeric)
            && !unsigned.ends_with(is_numeric)
            && numbers.all(|number| number.parse::<f64>().is_ok())
            && units.all(|unit| ["ns", "us", "µs", "ms", "s", "m", "h"].contains(&unit))
}

impl Query {
    /// Rejects a malformed `timeout` parameter.
    pub(crate) fn check_timeout(&self) -> Result<(), Status> {
        match self.get("timeout").filter(|text| !text.is_empty() && !is_duration(text)) {
            Some(text) => Err(Status::bad_request(format!(
                "invalid timeout specified in the request URL - invalid duration {text:?}"
            ))),
            None => Ok(()),
        }
    }

    pub(crate) fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode(name, true), decode(value, true))
        });
        Self { pairs: pairs.collect() }
    }

    /// Returns the first value of a parameter. An empty value counts as absent.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let pair = self.pairs.iter().find(|(key, _)| key == name);
        pair.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }

    /// Returns all values of a parameter.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.pairs.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Parses a boolean parameter. `true`, `1` and a bare name are true; `false`, `0` and absence are false.
    pub(crate) fn flag(&self, name: &str) -> bool {
        let is_yes = |value: &str| value != "0" && !value.eq_ignore_ascii_case("false");
        self.all(name).next().is_some_and(is_yes)
    }

    /// Sets a boolean parameter to true.
    pub(crate) fn set_flag(&mut self, name: &str) {
        self.pairs.insert(0, (name.to_owned(), String::new()));
    }

    /// Parses a numeric parameter.
    pub(crate) fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, Status> {
        let parse = |text: &str| {
            text.parse().map_err(|_| {
                Status::bad_request(format!(
                    "invalid value for query parameter {name}: {text:?} is not a number"
                ))
            })
        };
        self.get(name).map(parse).transpose()
    }
}

/// Percent-decodes text, optionally treating `+` as a space. Invalid UTF-8 becomes replacement characters.
pub(crate) fn decode(text: &str, plus_is_space: bool) -> String {
    let mut decoded = Vec::with_capacity(text.len());
    let mut offset = 0;
    while let Some(&byte) = text.as_bytes().get(offset) {
        offset += 1;
        match byte {
            b'%' if let Some(escaped) = text.get(offset..offset + 2).and_then(parse_hex_byte) => {
                decoded.push(escaped);
                offset += 2;
            }
            b'+' if plus_is_space => decoded.push(b' '),
            _ => decoded.push(byte),
        }
    }
    String::from_utf8(decoded)
        .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}

fn parse_hex_byte(digits: &str) -> Option<u8> {
    // `from_str_radix` also accepts a sign.
    if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    u8::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::{Query, decode};

    #[test]
    fn queries_are_decoded_and_keep_repeated_names() {
        let query =
            Query::parse("command=sh&command=-c&command=echo+a%2Bb&watch&x=&limit=500&bad=1x");
        assert_eq!(query.all("command").collect::<Vec<_>>(), ["sh", "-c", "echo a+b"]);
        assert!(query.flag("watch") && !query.flag("follow"));
        assert_eq!(query.get("x"), None);
        assert_eq!(query.number::<u64>("limit"), Ok(Some(500)));
        assert_eq!(query.number::<u64>("bad").map_err(|status| status.code), Err(400));
        assert!(!Query::parse("watch=false").flag("watch"));
    }

    #[test]
    fn broken_escapes_are_left_as_they_are() {
        assert_eq!(decode("%", false), "%");
        assert_eq!(decode("%4", false), "%4");
        assert_eq!(decode("%zz%41", false), "%zzA");
        assert_eq!(decode("%e4%b8%ad+", false), "中+");
        assert_eq!(decode("%ff", false), "\u{fffd}");
        assert_eq!(decode("%+1", true), "% 1");
    }

    #[test]
    fn timeout_must_be_a_go_duration() {
        let is_valid = |text| Query::parse(&format!("timeout={text}")).check_timeout().is_ok();
        assert_eq!(["", "0", "32s", "5m43.5s"].map(is_valid), [true; 4]);
        assert_eq!(["foo", "5", "1d", "1..s", "s"].map(is_valid), [false; 5]);
    }
}
