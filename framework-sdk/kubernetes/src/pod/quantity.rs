//! Parses Kubernetes quantities such as `500m`, `1.5`, `128Mi` and `1e3`.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// Significant digits after the decimal point.
const MAX_DIGITS: usize = 9;

/// In thousandths, rounded up; `None` if invalid.
pub(crate) fn milli(quantity: &Quantity) -> Option<u64> {
    read(&quantity.0, 1000)
}

/// In whole units, rounded up.
pub(crate) fn whole(quantity: &Quantity) -> Option<u64> {
    read(&quantity.0, 1)
}

/// `text` × `scale`, rounded up and saturating.
fn read(text: &str, scale: u128) -> Option<u64> {
    let text = text.trim().trim_start_matches('+');
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, unit) = text.split_at(end.unwrap_or(text.len()));
    let (units, fraction) = number.split_once('.').unwrap_or((number, ""));
    if units.is_empty() && fraction.is_empty() {
        return None;
    }
    let fraction: String = fraction.chars().take(MAX_DIGITS).collect();
    let digits: u128 = format!("0{units}{fraction}").parse().ok()?;
    let (up, down) = unit_of(unit)?;
    let down = down.checked_mul(10_u128.checked_pow(u32::try_from(fraction.len()).ok()?)?)?;
    let whole = digits.saturating_mul(up).saturating_mul(scale);
    Some(u64::try_from(whole.div_ceil(down)).unwrap_or(u64::MAX))
}

/// A unit's multiplier and divisor.
fn unit_of(unit: &str) -> Option<(u128, u128)> {
    let up = |up: u128| Some((up, 1));
    match unit {
        "" => up(1),
        "n" => Some((1, 1_000_000_000)),
        "u" => Some((1, 1_000_000)),
        "m" => Some((1, 1_000)),
        "k" => up(1_000),
        "M" => up(1_000_000),
        "G" => up(1_000_000_000),
        "T" => up(1_000_000_000_000),
        "P" => up(1_000_000_000_000_000),
        "E" => up(1_000_000_000_000_000_000),
        "Ki" => up(1 << 10),
        "Mi" => up(1 << 20),
        "Gi" => up(1 << 30),
        "Ti" => up(1 << 40),
        "Pi" => up(1 << 50),
        "Ei" => up(1 << 60),
        exponent => {
            let power: i32 = exponent.strip_prefix(['e', 'E'])?.parse().ok()?;
            let factor = 10_u128.checked_pow(power.unsigned_abs())?;
            Some(if power < 0 { (1, factor) } else { (factor, 1) })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_exactly_and_rounds_up() {
        for (text, in_milli, in_whole) in [
            ("500m", 500, 1),
            ("1", 1000, 1),
            ("1.5", 1500, 2),
            (".5", 500, 1),
            ("0.0001", 1, 1),
            ("128Mi", 134_217_728_000, 134_217_728),
            ("1.5Gi", 1_610_612_736_000, 1_610_612_736),
            ("1e3", 1_000_000, 1000),
            ("2E-1", 200, 1),
            ("100n", 1, 1),
            ("0", 0, 0),
            ("9999E", u64::MAX, u64::MAX),
        ] {
            let quantity = Quantity(text.to_owned());
            assert_eq!(milli(&quantity), Some(in_milli), "{text}");
            assert_eq!(whole(&quantity), Some(in_whole), "{text}");
        }
        for text in ["", "-1", "x", "1Zi", "1.2.3", "."] {
            assert_eq!(whole(&Quantity(text.to_owned())), None, "{text}");
        }
    }
}
