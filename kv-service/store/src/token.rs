//! Authentication tokens. They are HMAC-signed with a replicated secret, so any node can verify them.

use kv_client::command::{Secret, UserId};
use kv_client::protocol::encode_head;
use ring::hmac;

use super::Access;

/// Creates a token for a user. The token is valid on all nodes until the user's password changes.
/// The login time `issued` (Unix seconds), if given, lets the token expire.
pub fn timestamped_token(access: &Access, user: UserId, issued: Option<u64>) -> Option<Secret> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, access.secret()?);
    let signature = hmac::sign(&key, &signing_input(access, user, issued)?);
    let signature: String = signature.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let issued = issued.map(|issued| format!("-{issued:x}")).unwrap_or_default();
    Some(Secret(format!("{:x}{issued}.{signature}", user.0)))
}

/// Returns the user of a valid token. The caller checks whether the token has expired.
pub fn user_of(access: &Access, text: &str) -> Option<UserId> {
    verify(access, text).map(|(user, _issued)| user)
}

/// Verifies a token and returns its user and, if present, its login time.
pub fn verify(access: &Access, text: &str) -> Option<(UserId, Option<u64>)> {
    let (login, signature) = text.split_once('.')?;
    let (user, issued) = match login.split_once('-') {
        Some((user, issued)) => (user, Some(u64::from_str_radix(issued, 16).ok()?)),
        None => (login, None),
    };
    let user = UserId(u64::from_str_radix(user, 16).ok()?);
    let key = hmac::Key::new(hmac::HMAC_SHA256, access.secret()?);
    let signature: Option<Vec<u8>> = signature
        .as_bytes()
        .chunks(2)
        .map(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok())
        .collect();
    // The comparison takes constant time, to prevent timing attacks.
    hmac::verify(&key, &signing_input(access, user, issued)?, &signature?).ok()?;
    Some((user, issued))
}

/// Returns the bytes to sign: user id, user name and login time. The name is included because the id may be reassigned to
/// another user after `kvd recover`.
fn signing_input(access: &Access, user: UserId, issued: Option<u64>) -> Option<Vec<u8>> {
    let name = access.name(user)?;
    Some(issued.map_or_else(|| encode_head(&(user, name)), |issued| encode_head(&(user, name, issued))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::access_with_user;

    #[test]
    fn the_time_of_a_token_can_be_neither_changed_nor_removed() {
        let (access, ann) = access_with_user("ann");
        let Secret(token) = timestamped_token(&access, ann, Some(7)).unwrap();
        assert_eq!(verify(&access, &token), Some((ann, Some(7))));
        for time in ["-8", "-", ""] {
            assert_eq!(verify(&access, &token.replace("-7", time)), None, "{time}");
        }
    }

    #[test]
    fn foreign_forged_and_malformed_tokens_are_rejected() {
        let (access, ann) = access_with_user("ann");
        let Secret(token) = timestamped_token(&access, ann, None).unwrap();
        assert_eq!(user_of(&access, &token), Some(ann));
        assert_eq!(user_of(&access_with_user("bob").0, &token), None, "the token of another cluster");
        assert_eq!(user_of(&access, &token.replacen(&format!("{:x}", ann.0), "ffffffffffffffff", 1)), None);
        for wrong in ["", ".", "1.", &token[1..], &token[..token.len() - 2], "1.é"] {
            assert_eq!(user_of(&access, wrong), None, "{wrong}");
        }
    }
}
