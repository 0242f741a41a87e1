//! Compressed values and dictionary changes. A retry at another node may use another dictionary.

use quicraft::compression::Compressor;
use quicraft::node::{ClientIdentity, RequestBody};
use quicraft::proto::command::Op;

use crate::options::Options;
use crate::revocation::ADMINISTRATOR;
use crate::world::World;

/// The length that makes the values of a run long enough to be compressed; 0 in most runs.
pub(crate) fn padding(options: &Options) -> usize {
    if options.seed % 8 == 2 && options.protocol.padding == 0 { 512 } else { 0 }
}

impl World {
    /// Occasionally has a node propose a dictionary. A lagging node chooses a number that is taken.
    pub(crate) fn maybe_add_dictionary(&mut self, at: usize) {
        if padding(&self.options) == 0 || self.is_healed || !self.rng.permille(40) {
            return;
        }
        let Some(process) = &self.hosts[at].process else { return };
        let number = process.node.reader().dictionaries().next_number();
        // The offset of the padding differs, so the wrong dictionary would produce a wrong value.
        let content = ".".repeat(600) + &"x".repeat(self.rng.below(200) as usize);
        let op = Op::AddDictionary { number, content: content.as_bytes() };
        self.write_through(at, ClientIdentity::unrestricted(ADMINISTRATOR), op);
    }

    /// Compresses a write as the frontend of the node `at` would.
    pub(crate) fn compress(&mut self, at: usize, body: &mut RequestBody) {
        if let RequestBody::Write { command, .. } = body
            && let Some(process) = &self.hosts[at].process
        {
            let compressor = Compressor::default();
            compressor.use_newest(process.node.reader().dictionaries());
            *command = compressor.compress(command.clone());
        }
    }
}
