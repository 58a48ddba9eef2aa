"""The rows of level 8 that a new fixture must have.

Some depend on timing, and no command shows them all, so the script that makes a fixture looks for them.
"""

# By the tag of a table: what its rows gained, with the numbers of the protobuf fields that lead to it.
LEVEL_8 = {
    0x01: {"TreeState.links": (70, 340)},
    0x02: {
        "Attr.renamed_s": (1, 29),
        "Attr.classes": (1, 31),
        "Attr.read_s": (1, 32),
        "xattr_list_bound": (251,),
        "copy_of": (340,),
        "twin": (341,),
        "bytes_in_parts": (342,),
    },
    0x08: {"class": (11,)},
    0x0B: {"QuotaRefusal.is_default": (14, 3, 2), "QuotaRefusal.unit": (14, 3, 4), "is_adopting": (13, 3)},
    0x1A: {"limits": (5,)},
    0x1B: {
        "renewed_ms": (13,),
        "has_copies": (14,),
        "grace_served_ms": (15,),
        "superseding_ms": (16,),
        "changed_ms": (17,),
        "last_addresses": (18,),
        "root_changed_ms": (19,),
        "former_roots": (330,),
        "first_session": (331,),
    },
    0x21: {"losses": (330,), "former_roots": (331,), "trash_path": (332,), "trash_path_block": (333,)},
    0x29: {"TrashLoss.removal": (330, 2), "TrashLoss.is_replaced": (330, 3)},
    0x2A: {"DirectoryRights.acl": (4, 11, 3, 4), "Place.has_other_names": (4, 11, 5)},
    0x2E: {"address": (14,)},
    0x55: {"SignOuts.up_to_ms": (8, 1), "SignOuts.expiries_ms": (8, 2)},
    0x60: {"an unfinished move": ()},
    0x62: {"bytes": (1,), "files": (3,)},
}
# In the first checkpoint, which the third master keeps.
INTERRUPTED_AUDIT = {0x01: {"AuditState.is_interrupted": (80, 7)}}
FIXED_SIZES = {1: 8, 5: 4}
VARINT = 0


def read_varint(data, at):
    value = shift = 0
    while data[at] & 0x80:
        value |= (data[at] & 0x7F) << shift
        shift += 7
        at += 1
    return value | data[at] << shift, at + 1


def fields(message):
    """Yields each field's number and bytes."""
    at = 0
    while at < len(message):
        key, start = read_varint(message, at)
        if key & 7 == VARINT:
            at = read_varint(message, start)[1]
        elif key & 7 in FIXED_SIZES:
            at = start + FIXED_SIZES[key & 7]
        else:
            length, start = read_varint(message, start)
            at = start + length
        yield key >> 3, message[start:at]


def has_field(message, path):
    return not path or any(number == path[0] and has_field(value, path[1:]) for number, value in fields(message))


def require(rows, wanted):
    missing = []
    for tag, paths in wanted.items():
        values = [value for key, value in rows.items() if key[0] == tag]
        missing += [f"{name} in {tag:02x}" for name, path in paths.items() if not any(has_field(row, path) for row in values)]
    assert not missing, f"the checkpoint lacks {', '.join(missing)}"
