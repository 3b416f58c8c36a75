//! Parses durations in the format of Go's `time.ParseDuration`, such as `1h30m` and `1.5h`.

use std::time::Duration;

/// Returns `None` if the text is invalid or negative.
pub fn parse(text: &str) -> Option<Duration> {
    let is_of_number = |c: char| c.is_ascii_digit() || c == '.';
    let (mut rest, mut seconds) = (text.strip_prefix('+').unwrap_or(text), 0.0);
    while rest != "0" || seconds > 0.0 {
        let (number, after) = rest.split_at(rest.find(|c| !is_of_number(c))?);
        let (unit, after) = after.split_at(after.find(is_of_number).unwrap_or(after.len()));
        let unit = match unit {
            "ns" => 1e-9,
            "us" | "µs" | "μs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            // Go does not support this unit, but Mintmark accepts it in all other durations.
            "d" => 86_400.0,
            _ => return None,
        };
        seconds += number.parse::<f64>().ok()? * unit;
        if after.is_empty() {
            break;
        }
        rest = after;
    }
    Duration::try_from_secs_f64((seconds * 1e3).round() / 1e3).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fractions_and_units_in_any_order_are_accepted() {
        for (text, seconds) in [
            ("0", 0),
            ("0s", 0),
            ("1.5h", 5_400),
            ("1.1h", 3_960),
            ("30m1h", 5_400),
            ("1h0m0s", 3_600),
            ("2d", 172_800),
        ] {
            assert_eq!(parse(text), Some(Duration::from_secs(seconds)), "{text}");
        }
        for text in [
            "",
            "1",
            "1h0",
            "h",
            "-1h",
            "1..5h",
            "1 h",
            "1y",
            &format!("{}h", "9".repeat(400)),
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
