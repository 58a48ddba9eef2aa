//! Who reaches the files: share links, each user's own keys, and the identities that admins manage.

mod connect;
pub mod identities;
mod links;

pub use links::passwords::LinkPasswords;

use super::api::Api;
use links::{manage, recipient};

pub fn routes(api: Api) -> Api {
    api.section("Share links")
        .post("/api/share", "Creates a link to a file.", manage::create)
        .get("/api/links", "Lists a page of the links that have not ended.", manage::list)
        .post("/api/withdraw-link", "Ends a link. An admin can end that of any identity.", manage::withdraw)
        .get("/share", "Sends a shared file. Give its password by Basic authentication.", recipient::get)
        .post("/share", "The same, with the link's query and the password in a form.", recipient::post)
        .section("Own keys")
        .post("/api/connect", "Shows the caller's keys, and commands for clients.", connect::describe)
        .post(
            "/api/replace-secret",
            "Replaces a secret key, and ends its sessions, links and mount credentials. Renews the cookie.",
            connect::replace_secret,
        )
        .post("/api/create-mount-credential", "Creates a credential for mounting.", connect::create_mount)
        .post("/api/revoke-mount-credential", "Revokes such a credential.", connect::revoke_mount)
        .section("Identities")
        .get("/api/identities", "Lists all identities.", identities::list)
        .post("/api/create-identity", "Creates an identity, and prepares its folder.", identities::create)
        .post("/api/add-user", "Makes a private home, its quota and an identity.", identities::add_user)
        .post("/api/change-identity", "Changes an identity's folder or groups.", identities::change)
        .post("/api/access-key", "Shows an identity's keys.", identities::show_keys)
        .post("/api/revoke", "Revokes an identity for good.", identities::revoke)
}
