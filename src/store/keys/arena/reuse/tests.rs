//! Tests of arena recycling.

use super::super::ARENA_BYTES_MIN;
use super::*;

#[test]
fn a_recycled_arena_reuses_its_mapping_and_behaves_like_a_fresh_one() {
    let bytes = ARENA_BYTES_MIN;
    let dirty = || {
        let mut old = Arena::reserve(bytes).unwrap();
        while old.alloc(&[0; 3], [&[0xff; 100], &[]]).is_some_and(|at| {
            (0..3).for_each(|word| old.set_word(at, word, u64::MAX));
            true
        }) {}
        old
    };
    for keep in [None, Some(0), Some(5000), Some(bytes)] {
        let old = dirty();
        let address = old.arena().map.as_ptr();
        let mut old = old.arena;
        if let Some(keep) = keep {
            Arena::shrink(&mut old, keep);
        }
        let mut new = Arena::recycle(old).expect("the arena is not shared");
        assert_eq!(new.arena().map.as_ptr(), address);
        assert_eq!(new.arena().used_bytes(), 8);
        let mut fresh = Arena::reserve(bytes).unwrap();
        for len in (0..1000).chain([9999]) {
            let value = vec![7; len];
            let words = &[9; 4][..len % 4];
            assert_eq!(new.alloc(words, [&value, &[]]), fresh.alloc(words, [&value, &[]]));
            assert_eq!(new.alloc_zeros(len % 5), fresh.alloc_zeros(len % 5));
        }
        assert!(new.image() == fresh.image(), "keeping {keep:?}");
    }
}

#[test]
fn an_arena_with_readers_is_neither_recycled_nor_shrunk() {
    let mut writer = Arena::reserve(ARENA_BYTES_MIN).unwrap();
    let at = writer.alloc(&[], [&[1; 9000], &[]]).unwrap();
    let reader = Arc::clone(writer.arena());
    let mut old = Arc::clone(writer.arena());
    Arena::shrink(&mut old, 0);
    assert!(Arena::recycle(old).is_none());
    // SAFETY: the record was allocated with this payload.
    assert_eq!(unsafe { reader.payload(at, 0, 9000) }, [1; 9000]);
}
