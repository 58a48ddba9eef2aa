//! Faults that strike at a chosen call to the disk, and so in the middle of a sequence of calls.

use std::path::Path;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Call {
    Write,
    Sync,
    /// Any other that changes something, or asks for a name.
    Other,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// This call and all later ones fail and change nothing, as if the process had ended.
    Halt,
    /// Another process takes all free space.
    Fill,
    FailSync,
    /// The write succeeds, and never reaches the medium.
    LoseWrite,
    /// The write succeeds, and reaches a sector of a file that this number chooses.
    MisplaceWrite(usize),
}

#[derive(Clone, Copy, Debug)]
pub struct Trap {
    /// Only calls for a path that contains this count.
    pub files: &'static str,
    /// How many such calls pass first.
    pub skip: u32,
    pub effect: Effect,
}

impl Trap {
    /// Counts a call. True: the trap strikes at it.
    pub fn strikes(&mut self, path: &Path, call: Call) -> bool {
        let is_its_call = match self.effect {
            Effect::Halt | Effect::Fill => true,
            Effect::FailSync => call == Call::Sync,
            Effect::LoseWrite | Effect::MisplaceWrite(_) => call == Call::Write,
        };
        if !is_its_call || !path.to_string_lossy().contains(self.files) {
            return false;
        }

        let strikes = self.skip == 0;
        self.skip = self.skip.saturating_sub(1);
        strikes
    }
}
