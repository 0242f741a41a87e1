//! Packs: consecutive archive segments in one compressed object.
//!
//! A pack is a gzip stream of segments, each preceded by its length in 4 bytes. The segments keep
//! their checksums and state hashes, and only one of them is in memory at a time.

use std::io::{self, Read, Write};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;

use super::error::Error;
use super::names::SegmentName;
use super::segment::{SEGMENT_BYTES_MAX, Segment};
use super::target::ObjectReader;
use crate::raft::Index;

/// Returns a function that yields the pack of `segments`, in chunks of the requested size.
pub(super) fn encode(
    timeline: u64,
    mut segments: impl Iterator<Item = Result<Segment, Error>>,
) -> impl FnMut(u64) -> Result<Vec<u8>, Error> {
    const INFALLIBLE: &str = "compressing into memory does not fail";
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let mut is_finished = false;
    move |bytes| {
        while !is_finished && encoder.get_ref().len() < bytes as usize {
            if let Some(segment) = segments.next() {
                let content = segment?.encode(timeline);
                encoder.write_all(&(content.len() as u32).to_le_bytes()).expect(INFALLIBLE);
                encoder.write_all(&content).expect(INFALLIBLE);
            } else {
                encoder.try_finish().expect(INFALLIBLE);
                is_finished = true;
            }
        }
        let output = encoder.get_mut();
        let rest = output.split_off(output.len().min(bytes as usize));
        Ok(std::mem::replace(output, rest))
    }
}

/// Reads the segments of a pack, and checks that they contain the entries in its name.
pub(super) struct PackReader {
    decoder: GzDecoder<Input>,
    /// The first entry that no segment has contained yet.
    next: Index,
    last: Index,
    url: String,
}

impl PackReader {
    pub(super) fn new(object: Box<dyn ObjectReader>, name: SegmentName, url: String) -> PackReader {
        let decoder = GzDecoder::new(Input::new(object, url.clone()));
        PackReader { decoder, next: name.first, last: name.last, url }
    }

    /// The next segment and its encoded size.
    pub(super) fn next_segment(&mut self, timeline: u64) -> Result<Option<(Segment, u64)>, Error> {
        let length = self.read(4)?;
        if length.is_empty() && self.next > self.last {
            return Ok(None);
        }
        let bytes = length.try_into().ok().map(|length| u64::from(u32::from_le_bytes(length)));
        let Some(bytes) = bytes.filter(|bytes| *bytes <= SEGMENT_BYTES_MAX) else {
            return Err(Error::corrupt(self.url.clone(), "invalid segment length"));
        };
        let segment = Segment::decode(self.read(bytes)?.into(), timeline, &self.url)?;
        if segment.first_index() > self.next || segment.last_index() > self.last {
            return Err(Error::corrupt(self.url.clone(), "its entries do not match its name"));
        }
        self.next = self.next.max(segment.last_index().next());
        Ok(Some((segment, bytes)))
    }

    fn read(&mut self, bytes: u64) -> Result<Vec<u8>, Error> {
        let mut content = Vec::with_capacity(bytes as usize);
        self.decoder.by_ref().take(bytes).read_to_end(&mut content).map_err(|error| {
            error.downcast().unwrap_or_else(|it| Error::corrupt(self.url.clone(), it.to_string()))
        })?;
        Ok(content)
    }
}

/// Reads an object sequentially. Its errors wrap an [`Error`], unlike the decoder's errors.
pub(super) struct Input {
    object: Box<dyn ObjectReader>,
    offset: u64,
    url: String,
}

impl Input {
    pub(super) fn new(object: Box<dyn ObjectReader>, url: String) -> Input {
        Input { object, offset: 0, url }
    }
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = (self.object.bytes() - self.offset).min(buffer.len() as u64) as usize;
        let read = self.object.read_at(self.offset, &mut buffer[..bytes]);
        read.map_err(|error| io::Error::other(Error::of_read(self.url.clone(), error)))?;
        self.offset += bytes as u64;
        Ok(bytes)
    }
}
