//! The decisions about join tokens, without I/O: their lifetime, their uses, and how many are kept.
//!
//! A token has one row for each use and role.

use dfs_proto::access::digest;
use dfs_proto::v1::{AccessRow, CreateJoinTokenRequest, IdentityRow, JoinRequest, JoinTokenRow, Role};
use prost::Message;
use tonic::{Code, Status};

pub const DAY_MS: u64 = 86_400_000;
const LIFETIME_MAX_DAYS: u64 = 7;
/// The most rows. A row stays for a day after its token has expired, which is how long the leader waits for a
/// joined master.
const TOKENS_MAX: usize = 256;

const REMEDY: &str = "create another with `dfs cluster token`";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("a join token is for a master, a chunk daemon or a client")]
    InvalidRole,
    #[error("a join token lasts at most {LIFETIME_MAX_DAYS} days")]
    InvalidLifetime,
    #[error("a join token's uses times its roles may be at most {TOKENS_MAX}")]
    InvalidUses,
    #[error("{TOKENS_MAX} join tokens are unused")]
    TooMany,
    #[error("the join token is unknown: {REMEDY}")]
    Unknown,
    #[error("the join token was already used: {REMEDY}")]
    Used,
    #[error("the join token has expired: {REMEDY}")]
    Expired,
}

impl From<TokenError> for Status {
    fn from(error: TokenError) -> Self {
        let code = match error {
            TokenError::InvalidRole | TokenError::InvalidLifetime | TokenError::InvalidUses => {
                Code::InvalidArgument
            }
            TokenError::TooMany => Code::ResourceExhausted,
            TokenError::Unknown | TokenError::Used | TokenError::Expired => Code::PermissionDenied,
        };
        Self::new(code, error.to_string())
    }
}

pub fn new_rows(
    request: &CreateJoinTokenRequest,
    secret: &[u8; 16],
    creator: &IdentityRow,
    now_ms: u64,
) -> Result<Vec<JoinTokenRow>, TokenError> {
    let requested = [&[request.role][..], &request.further_roles].concat();
    let mut roles = [Role::Master, Role::Chunkd, Role::Machine].map(i32::from).to_vec();
    roles.retain(|role| requested.contains(role));
    if roles.len() != requested.len() {
        return Err(TokenError::InvalidRole);
    }

    let uses = request.uses.max(1) as usize;
    if uses > TOKENS_MAX / roles.len() {
        return Err(TokenError::InvalidUses);
    }
    if !(1..=LIFETIME_MAX_DAYS * DAY_MS).contains(&request.lifetime_ms) {
        return Err(TokenError::InvalidLifetime);
    }

    let creator_expires_ms = if creator.expires_ms == 0 { u64::MAX } else { creator.expires_ms };
    let row = |role| JoinTokenRow {
        hash: digest(secret).to_vec().into(),
        role,
        expires_ms: creator_expires_ms.min(now_ms + request.lifetime_ms),
        ..JoinTokenRow::default()
    };
    Ok(roles.repeat(uses).into_iter().map(row).collect())
}

/// Adds a token. At the limit, it replaces the oldest one that nobody needs any more.
pub fn insert(row: &mut AccessRow, new: JoinTokenRow, now_ms: u64) -> Result<(), TokenError> {
    let tokens = &mut row.join_tokens;
    tokens.retain(|token| now_ms < token.expires_ms + DAY_MS);

    if tokens.len() >= TOKENS_MAX {
        let is_spent = |token: &JoinTokenRow| !token.used_by.is_empty() || token.expires_ms <= now_ms;
        let oldest = tokens.iter().position(|token| is_spent(token) && !has_pending_master(token));
        tokens.remove(oldest.ok_or(TokenError::TooMany)?);
    }

    tokens.push(new);
    debug_assert!(tokens.len() <= TOKENS_MAX);
    Ok(())
}

/// Takes one use of the request's token. A repeat of that very request takes no other.
pub fn redeem<'r>(
    row: &'r mut AccessRow,
    request: &JoinRequest,
    now_ms: u64,
) -> Result<&'r mut JoinTokenRow, TokenError> {
    let hash = digest(&request.secret);
    let is_requested = |token: &JoinTokenRow| token.hash[..] == hash && token.role == request.role;
    if !row.join_tokens.iter().any(is_requested) {
        return Err(TokenError::Unknown);
    }

    // Rows are used in order, so a repeat finds its own before an unused one.
    let used_by = digest(&request.encode_to_vec());
    let is_available = |token: &JoinTokenRow| token.used_by.is_empty() || token.used_by[..] == used_by;
    let token = row.join_tokens.iter_mut().find(|token| is_requested(token) && is_available(token));
    let token = token.ok_or(TokenError::Used)?;
    if token.expires_ms <= now_ms {
        return Err(TokenError::Expired);
    }

    token.used_by = used_by.to_vec().into();
    Ok(token)
}

/// Makes all tokens unknown. The leader still adds the masters that have joined.
pub fn cancel_all(row: &mut AccessRow) {
    row.join_tokens.retain(has_pending_master);
    for token in &mut row.join_tokens {
        token.hash.clear();
    }
}

/// Whether a master has joined with this token, and is not in the Raft group yet.
const fn has_pending_master(token: &JoinTokenRow) -> bool {
    !token.address.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: [u8; 16] = [1; 16];
    const EXPIRY: u64 = 100;

    fn token(role: Role, lifetime_ms: u64, creator_expires_ms: u64) -> Result<JoinTokenRow, TokenError> {
        let creator = IdentityRow { expires_ms: creator_expires_ms, ..IdentityRow::default() };
        let request = CreateJoinTokenRequest { role: role.into(), lifetime_ms, ..Default::default() };
        Ok(new_rows(&request, &SECRET, &creator, 0)?.remove(0))
    }

    fn unused() -> JoinTokenRow {
        token(Role::Chunkd, EXPIRY, 0).unwrap()
    }

    fn row_with(count: usize) -> AccessRow {
        AccessRow { join_tokens: vec![unused(); count], ..AccessRow::default() }
    }

    fn request() -> JoinRequest {
        JoinRequest { secret: SECRET.to_vec().into(), role: Role::Chunkd.into(), ..JoinRequest::default() }
    }

    #[test]
    fn a_token_is_for_a_machine_and_outlives_neither_a_week_nor_its_creator() {
        assert_eq!(token(Role::Master, 7 * DAY_MS, 0).unwrap().expires_ms, 7 * DAY_MS);
        assert_eq!(token(Role::Machine, DAY_MS, 5).unwrap().expires_ms, 5);
        assert_eq!(token(Role::Admin, 1, 0), Err(TokenError::InvalidRole));
        for lifetime_ms in [0, 7 * DAY_MS + 1, u64::MAX] {
            assert_eq!(token(Role::Master, lifetime_ms, 0), Err(TokenError::InvalidLifetime));
        }
    }

    #[test]
    fn only_the_first_request_can_be_repeated_and_only_until_the_expiry() {
        let mut row = row_with(1);
        redeem(&mut row, &request(), 0).unwrap();
        assert_eq!(
            redeem(&mut row, &JoinRequest { nonce: "other".into(), ..request() }, 0),
            Err(TokenError::Used)
        );

        redeem(&mut row, &request(), EXPIRY - 1).unwrap();
        assert_eq!(redeem(&mut row, &request(), EXPIRY), Err(TokenError::Expired));
    }

    #[test]
    fn a_wrong_secret_or_role_does_not_use_the_token_up() {
        let mut row = row_with(1);
        for wrong in [
            JoinRequest { secret: "other".into(), ..request() },
            JoinRequest { role: Role::Master.into(), ..request() },
        ] {
            assert_eq!(redeem(&mut row, &wrong, 0), Err(TokenError::Unknown));
        }
        assert_eq!(row, row_with(1));
    }

    #[test]
    fn cancelling_keeps_a_pending_master_but_not_its_secret() {
        let mut row = row_with(2);
        row.join_tokens[1].address = "m:1".into();
        cancel_all(&mut row);

        assert!(matches!(&row.join_tokens[..], [token] if token.address == "m:1"));
        assert_eq!(redeem(&mut row, &request(), 0), Err(TokenError::Unknown));
    }

    #[test]
    fn only_a_spent_token_without_a_pending_master_makes_room() {
        let mut row = row_with(TOKENS_MAX);
        redeem(&mut row, &request(), 0).unwrap().address = "m:1".into();
        assert_eq!(insert(&mut row, unused(), 0), Err(TokenError::TooMany));

        insert(&mut row, unused(), EXPIRY).unwrap();
        assert_eq!(row.join_tokens.len(), TOKENS_MAX);
        assert_eq!(row.join_tokens[0].address, "m:1");

        insert(&mut row, unused(), EXPIRY + DAY_MS).unwrap();
        assert_eq!(row, row_with(1));
    }

    #[test]
    fn each_role_has_all_uses_and_a_repeat_takes_none() {
        let rows = |further: Role, uses| {
            let request = CreateJoinTokenRequest {
                role: Role::Chunkd.into(),
                further_roles: vec![further.into()],
                lifetime_ms: EXPIRY,
                uses,
            };
            new_rows(&request, &SECRET, &IdentityRow::default(), 0)
        };
        assert_eq!(rows(Role::Admin, 1), Err(TokenError::InvalidRole));
        assert_eq!(rows(Role::Chunkd, 1), Err(TokenError::InvalidRole));
        assert_eq!(rows(Role::Machine, 129), Err(TokenError::InvalidUses));

        let mut row = AccessRow { join_tokens: rows(Role::Machine, 2).unwrap(), ..AccessRow::default() };
        for role in [Role::Chunkd, Role::Machine] {
            let admitted = ["a", "a", "b", "c", "a"].map(|nonce| {
                let request = JoinRequest { role: role.into(), nonce: nonce.into(), ..request() };
                redeem(&mut row, &request, 0).is_ok()
            });
            assert_eq!(admitted, [true, true, true, false, true]);
        }
    }
}
