//! The calls on files and folders.
//!
//! A call with several steps first checks all that can be checked, so that a refusal changes nothing. If it
//! fails later, its error begins with what it has done.

mod copy;
mod create;
mod delete;
mod entry;
mod listing;
mod properties;
mod rename;
mod resumable;
mod search;
mod selection;
mod usage;
mod walk;
mod zip;

pub use create::check_new_path;
pub use search::Words;
pub use selection::check_unused;
pub use walk::{Node, Walk, at, is_shown};

use super::api::Api;
use super::content;

pub fn routes(api: Api) -> Api {
    api.section("Files")
        .get("/api/files", "Lists a page of a folder. Folders come first.", listing::list)
        .get("/api/search", "Finds names below a folder, the nearest first.", search::search)
        .get("/api/usage", "Measures a folder, and names its largest entries.", usage::measure)
        .get("/api/properties", "Describes a file or a folder.", properties::describe)
        .post("/api/permissions", "Sets the owner, the group and the mode in one step.", properties::change)
        .post("/api/mkdir", "Creates a folder.", create::mkdir)
        .post("/api/move", "Renames a file or a folder. It replaces nothing.", rename::rename)
        .post("/api/move-entries", "Moves entries into a folder. It replaces nothing.", rename::move_entries)
        .post("/api/copy-entries", "Copies entries into a folder. It replaces nothing.", copy::copy_entries)
        .post(
            "/api/check-delete",
            "Says what the trash would keep. It deletes nothing.",
            delete::check_entries,
        )
        .post("/api/delete", "Deletes a file or a whole folder.", delete::delete)
        .post("/api/delete-entries", "Deletes entries, and finds them in the trash.", delete::delete_entries)
        .section("Contents")
        .get("/api/content", "Downloads a file. It obeys Range and If-Range.", content::download)
        .get("/api/pdf", "Sends a file for the browser's PDF viewer.", content::show_pdf)
        .get("/api/zip", "Downloads a folder, or some of its entries, as a ZIP file.", zip::download)
        .put("/api/content", "Uploads a file in one request, and creates its folders.", create::upload)
        .get("/api/upload", "Says which piece a resumable upload needs next.", resumable::locate)
        .put("/api/upload", "Stores that piece. The last one gives the file its name.", resumable::store)
        .post("/api/discard-upload", "Deletes an unfinished upload of the user.", resumable::discard)
}
