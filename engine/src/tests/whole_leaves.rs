//! Rewrites a store's file with leaves as whole pages, which the engine also reads. Tests can then change single
//! fields of a leaf in place.

use crate::file::meta::Meta;
use crate::file::space::Space;
use crate::page::extent::Extent;
use crate::page::{Link, Location, PAGE, PageMut, PageView, encoded};

/// Expands the leaves of the checkpoint in a meta page. Those that `keeps` selects stay encoded, unless they have
/// overflow extents.
pub(super) fn expand_leaves(file: &mut Vec<u8>, meta_slot: usize, keeps: fn(&Link) -> bool) -> Meta {
    let mut meta = Meta::decode(file[meta_slot * PAGE..][..PAGE].try_into().unwrap()).unwrap();
    let mut used = meta.dictionaries.iter().flat_map(|dictionary| dictionary.extents()).collect();
    for root in meta.roots.iter_mut().chain([&mut meta.delta]).flatten() {
        *root = expand(file, *root, keeps, &mut used);
    }

    let mut space = Space::empty();
    used.into_iter().for_each(|extent| space.mark(extent).unwrap());
    for (page, bitmap) in space.touched_bitmaps(meta.checkpoint) {
        file[page as usize * PAGE..][..bitmap.len()].copy_from_slice(&bitmap);
    }
    let meta = meta.with_space(&space);
    file[meta_slot * PAGE..][..PAGE].copy_from_slice(&meta.encode());
    meta
}

fn expand(file: &mut Vec<u8>, link: Link, keeps: fn(&Link) -> bool, used: &mut Vec<Extent>) -> Link {
    if !link.may_have_extents() && keeps(&link) {
        used.push(link.extent());
        return link;
    }

    let mut bytes = file[link.page as usize * PAGE..][link.bytes()].to_vec();
    let copy = if link.is_encoded() {
        let page = (file.len() / PAGE) as u64;
        bytes = encoded::decode(&bytes, page).unwrap();
        Link { page, check: crc32c::crc32c(&bytes), sums: link.sums, ..Link::default() }
    } else {
        let mut branch = PageMut(bytes.as_mut_slice().try_into().unwrap());
        for (i, child) in branch.view().links().collect::<Vec<_>>() {
            branch.set_child(i, Location::Disk(expand(file, child, keeps, used)));
        }
        branch.seal_branch((file.len() / PAGE) as u64, 0, link.sums)
    };

    used.extend(PageView(&bytes).usages().iter().map(|usage| usage.extent).chain([copy.extent()]));
    file.extend(bytes);
    copy
}
