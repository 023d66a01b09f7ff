//! Sizes with units.

/// `512M`, `1.5GiB` or `2 TB`, in GiB. All units are binary, like the `_gb` keys.
pub(super) fn parse_gib(text: &str) -> Option<f64> {
    let text = text.trim().to_ascii_lowercase();
    let number = text.trim_end_matches(char::is_alphabetic);
    let power = match &text[number.len()..] {
        "b" => -3,
        "k" | "kb" | "ki" | "kib" => -2,
        "m" | "mb" | "mi" | "mib" => -1,
        "g" | "gb" | "gi" | "gib" => 0,
        "t" | "tb" | "ti" | "tib" => 1,
        "p" | "pb" | "pi" | "pib" => 2,
        _ => return None,
    };
    Some(number.trim().parse::<f64>().ok()? * 1024_f64.powi(power))
}
