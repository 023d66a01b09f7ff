//! The conventions of AWS Lambda for function names, runtime names and credentials. Pure.

use crate::function::{FunctionSpec, Runtime};
use crate::model::{Invalid, Name};

/// The runtime that is built from the host's Node.js.
pub const NODEJS: &str = "nodejs";
pub const ARN_PREFIX: &str = "arn:aws:lambda:us-east-1:000000000000:function:";
const ACCESS_KEY_PREFIX: &str = "BLX";

/// Maps a name with capitals or underscores, such as `Send_Mail`, to `send-mail`.
pub fn function_name(text: &str) -> Result<Name, Invalid> {
    text.parse().or_else(|error| {
        let plain = text.to_ascii_lowercase().replace('_', "-");
        plain.trim_matches('-').parse().map_err(|_still| error)
    })
}

/// The repository and tag of AWS's base image for a versioned runtime, such as `python:3.12`.
pub fn base_image(runtime: &str) -> Option<String> {
    let language = ["python", NODEJS, "java", "dotnet", "ruby", "provided."]
        .into_iter()
        .find(|it| runtime.starts_with(it))?;
    let version = runtime[language.len()..].trim_end_matches(".x");
    let is_valid = version.len() <= 16
        && version.contains(|it: char| it.is_ascii_digit())
        && version.split('.').all(|part| {
            let digits = part.trim_start_matches("al");
            !digits.is_empty() && digits.bytes().all(|it| it.is_ascii_digit())
        });
    (is_valid && runtime != "python3")
        .then(|| format!("{}:{version}", language.trim_end_matches('.')))
}

/// Parses what a user writes as a runtime into the fields `runtime` and `runtime_name` of a spec.
pub fn runtime(text: &str) -> Result<(Runtime, Option<String>), &'static str> {
    let named = Some(text.to_owned());
    match text {
        "nix" => Ok((Runtime::Nix, None)),
        "python" | "python3" => Ok((Runtime::Python, None)),
        "provided" => Ok((Runtime::Provided, None)),
        "image" => Ok((Runtime::Image, None)),
        NODEJS | "node" => Ok((Runtime::Provided, Some(NODEJS.to_owned()))),
        _ if base_image(text).is_none() => Err(
            "write nix, python, nodejs, provided or image, or one of Lambda's names, such as python3.12, nodejs22.x or java21",
        ),
        _ if text.starts_with("python") => Ok((Runtime::Python, named)),
        _ => Ok((Runtime::Provided, named)),
    }
}

impl FunctionSpec {
    /// Sets `name` and `lambda_name`.
    pub fn set_name(&mut self, text: &str) -> Result<(), Invalid> {
        self.name = function_name(text)?;
        if self.name.as_str() != text {
            self.lambda_name = Some(text.to_owned());
        }
        Ok(())
    }

    /// The name that the handler and AWS clients see.
    pub fn display_name(&self) -> &str {
        self.lambda_name.as_deref().unwrap_or(self.name.local())
    }

    /// Whether the code has to bring its own `bootstrap`.
    pub fn has_own_bootstrap(&self) -> bool {
        self.runtime == Some(Runtime::Provided)
            && self
                .runtime_name
                .as_ref()
                .is_none_or(|it| it.starts_with("provided"))
    }
}

/// The AWS access key ID of an API token, which is also its secret access key.
///
/// A signature can only be checked with the token, and the cluster stores only its hash. So the ID is the token, encrypted
/// with that hash. Neither the ID nor the cluster's state reveals the token without the other.
pub fn access_key(token: &str) -> String {
    let masked = mask(token.as_bytes(), &blake3::hash(token.as_bytes()).to_hex());
    let digits = masked.iter().map(|it| format!("{it:02X}"));
    digits.fold(ACCESS_KEY_PREFIX.to_owned(), |text, it| text + &it)
}

/// Whether the ID has the form of an [`access_key`].
pub fn is_access_key(id: &str) -> bool {
    id.strip_prefix(ACCESS_KEY_PREFIX).is_some_and(|it| {
        (64..=256).contains(&it.len()) && it.bytes().all(|it| it.is_ascii_hexdigit())
    })
}

/// Recovers the token from an [`access_key`], if the token's hash is among `hashes`.
pub fn token<'a>(id: &str, mut hashes: impl Iterator<Item = &'a str>) -> Option<String> {
    let digits = id
        .strip_prefix(ACCESS_KEY_PREFIX)
        .filter(|_| is_access_key(id))?;
    let masked =
        (0..digits.len() / 2).map(|at| u8::from_str_radix(&digits[2 * at..][..2], 16).ok());
    let masked: Vec<u8> = masked.collect::<Option<_>>()?;
    hashes.find_map(|hash| {
        String::from_utf8(mask(&masked, hash))
            .ok()
            .filter(|it| blake3::hash(it.as_bytes()).to_hex().as_str() == hash)
    })
}

fn mask(bytes: &[u8], hash: &str) -> Vec<u8> {
    let mut pad = vec![0; bytes.len()];
    blake3::Hasher::new_derive_key("blixard AWS access key ID, version 1")
        .update(hash.as_bytes())
        .finalize_xof()
        .fill(&mut pad);
    bytes
        .iter()
        .zip(pad)
        .map(|(byte, pad)| byte ^ pad)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versioned_runtimes_have_a_base_image() {
        for (name, image) in [
            ("python3.12", Some("python:3.12")),
            ("nodejs22.x", Some("nodejs:22")),
            ("java8.al2", Some("java:8.al2")),
            ("provided.al2023", Some("provided:al2023")),
            ("python3", None),
            ("nodejs", None),
            ("ruby3/../x", None),
            ("go1.x", None),
        ] {
            assert_eq!(base_image(name).as_deref(), image, "{name}");
        }
    }

    #[test]
    fn names_with_capitals_and_underscores_are_mapped() {
        let names =
            ["Send_Mail", "_x_", "shop__send"].map(|it| function_name(it).unwrap().to_string());
        assert_eq!(names, ["send-mail", "x", "shop__send"]);
        function_name("a b").unwrap_err();
    }

    #[test]
    fn an_access_key_gives_its_token_only_with_its_hash() {
        let secret = format!("blx_{}", "5a".repeat(32));
        let (id, hashes) = (
            access_key(&secret),
            ["other", &secret].map(|it| blake3::hash(it.as_bytes()).to_string()),
        );
        assert_eq!(token(&id, hashes.iter().map(String::as_str)), Some(secret));
        assert_eq!(token(&id, hashes[..1].iter().map(String::as_str)), None);
        assert_eq!(
            token(&id[..id.len() - 1], hashes.iter().map(String::as_str)),
            None
        );
    }
}
