//! Parser for resource quantities.

use super::{Format, LIMIT, Quantity, QuantityError};

/// Maximum number of integer digits of a value in billionths. A value with more always exceeds the largest quantity.
const MAXIMUM_EXPONENT: u32 = 36;

/// Parses a sign, a decimal number and a suffix.
pub(super) fn parse(text: &str) -> Result<Quantity, QuantityError> {
    let (is_negative, unsigned) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        Some(_) => (false, text),
        None => return Err(QuantityError::Form),
    };
    let end = unsigned.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(unsigned.len());
    let (number, suffix) = unsigned.split_at(end);
    if number.is_empty() || !is_suffix_syntax(suffix) {
        return Err(QuantityError::Form);
    }
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.contains('.') || (whole.is_empty() && fraction.is_empty()) {
        return Err(QuantityError::Number);
    }
    let (format, scale) = parse_suffix(suffix)?;
    let nanos = magnitude(whole, fraction, scale);
    Ok(Quantity { nanos: if is_negative { -nanos } else { nanos }, format })
}

/// The multiplier of a suffix.
#[derive(Clone, Copy)]
enum Scale {
    Ten(i32),
    Two(u32),
}

fn is_suffix_syntax(suffix: &str) -> bool {
    let rest = suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
    let rest = rest.strip_prefix(['-', '+']).unwrap_or(rest);
    rest.bytes().all(|byte| byte.is_ascii_digit())
}

fn parse_suffix(suffix: &str) -> Result<(Format, Scale), QuantityError> {
    let decimal = |exponent| (Format::DecimalSi, Scale::Ten(exponent));
    let binary = |bits| (Format::BinarySi, Scale::Two(bits));
    Ok(match suffix {
        "n" => decimal(-9),
        "u" => decimal(-6),
        "m" => decimal(-3),
        "" => decimal(0),
        "k" => decimal(3),
        "M" => decimal(6),
        "G" => decimal(9),
        "T" => decimal(12),
        "P" => decimal(15),
        "E" => decimal(18),
        "Ki" => binary(10),
        "Mi" => binary(20),
        "Gi" => binary(30),
        "Ti" => binary(40),
        "Pi" => binary(50),
        "Ei" => binary(60),
        _ => {
            let exponent = suffix.strip_prefix(['e', 'E']).ok_or(QuantityError::Suffix)?;
            let exponent = exponent.parse().map_err(|_| QuantityError::Suffix)?;
            (Format::DecimalExponent, Scale::Ten(exponent))
        }
    })
}

/// Computes `whole.fraction × scale` in billionths, rounded up and clamped to the limit.
fn magnitude(whole: &str, fraction: &str, scale: Scale) -> i128 {
    let fraction = fraction.trim_end_matches('0');
    let mut digits: Vec<u8> =
        whole.bytes().chain(fraction.bytes()).map(|digit| digit - b'0').collect();
    let leading = digits.iter().take_while(|digit| **digit == 0).count();
    digits.drain(..leading);
    if digits.is_empty() {
        return 0;
    }
    // The amount is 0.d₁d₂d₃… × 10^point, times the scale, in billionths.
    let point = i64::try_from(digits.len()).unwrap_or(i64::MAX)
        - i64::try_from(fraction.len()).unwrap_or(i64::MAX);
    let (decimal_exponent, binary_exponent) = match scale {
        Scale::Ten(exponent) => (i64::from(exponent), 0),
        Scale::Two(bits) => (0, bits),
    };
    let point = point + decimal_exponent + 9;
    if point > i64::from(MAXIMUM_EXPONENT) {
        return LIMIT;
    }
    if binary_exponent > 0 {
        return binary_magnitude(&digits, point, binary_exponent);
    }
    let integer_digits = usize::try_from(point.max(0)).unwrap_or(0).min(digits.len());
    let mut nanos =
        digits[..integer_digits].iter().fold(0, |sum, digit| sum * 10 + i128::from(*digit));
    let trailing_zeros = point - i64::try_from(integer_digits).unwrap_or(i64::MAX);
    for _ in 0..trailing_zeros.max(0) {
        nanos = nanos.saturating_mul(10);
    }
    let has_remainder = digits[integer_digits..].iter().any(|digit| *digit != 0);
    (nanos + i128::from(has_remainder)).min(LIMIT)
}

/// Like [`magnitude`], for `0.digits × 10^point × 2^bits`. The result is exact if the fraction has at most about 18
/// digits.
fn binary_magnitude(digits: &[u8], point: i64, bits: u32) -> i128 {
    let mut whole: i128 = 0;
    let mut fraction: i128 = 0;
    let mut denominator: i128 = 1;
    for (index, digit) in digits.iter().enumerate() {
        if i64::try_from(index).unwrap_or(i64::MAX) < point {
            whole = whole * 10 + i128::from(*digit);
        } else if denominator < 1_000_000_000_000_000_000 {
            fraction = fraction * 10 + i128::from(*digit);
            denominator *= 10;
        }
    }
    for _ in i64::try_from(digits.len()).unwrap_or(i64::MAX)..point {
        whole = whole.saturating_mul(10);
    }
    for _ in point..0 {
        denominator = denominator.saturating_mul(10);
    }
    if whole > LIMIT >> bits {
        return LIMIT;
    }
    let power = 1i128 << bits;
    let scaled_fraction = fraction.checked_mul(power).map_or(0, |product| {
        product.div_euclid(denominator) + i128::from(product % denominator != 0)
    });
    (whole * power + scaled_fraction).min(LIMIT)
}
