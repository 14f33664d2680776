//! Removes tokens and passwords from log entries, so that an archive has no secret that a snapshot lacks.
//!
//! The changed entry has the same effect on the store as the original.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use trilith_state::apply::command::{self, Command, Request};
use trilith_state::auth::passwords;

/// The first bytes of a put, a delete and a transaction. Nearly all entries are these, and need no decoding.
const KEY_VALUE_TAGS: [u8; 3] = [0x22, 0x2a, 0x32];

/// The data of the entry at `index`, as it is archived.
pub(crate) fn without_secrets(index: u64, data: &[u8]) -> Cow<'_, [u8]> {
    if data.first().is_none_or(|tag| KEY_VALUE_TAGS.contains(tag)) {
        return data.into();
    }

    let Ok(Request { id, identity, command: Some(mut command) }) =
        command::decode(Bytes::copy_from_slice(data))
    else {
        return data.into();
    };

    let (password, hashed) = match &mut command {
        // A login does not change the store.
        Command::Authenticate(_) => return Cow::default(),
        Command::AuthUserAdd(request) => (&mut request.password, &mut request.hashed_password),
        Command::AuthUserChangePassword(request) => (&mut request.password, &mut request.hashed_password),
        _ => return data.into(),
    };

    if let Some(stored) = passwords::stored(&std::mem::take(password), hashed, index) {
        *hashed = STANDARD.encode(stored);
    }
    command::encode(id, identity, &command).to_vec().into()
}
