"""Files for the tests, and short forms of the calls on them."""

import json
import os


def plant(home, *names):
    """Creates files of the directory's owner. Each holds its name."""
    for name in names:
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_bytes(os.fsencode(name))

    owner = home.stat()
    for path in home.rglob("*"):
        os.lchown(path, owner.st_uid, owner.st_gid)


def tree(home):
    return sorted(str(path.relative_to(home)) for path in home.rglob("*"))


def ok(user, method, call, **values):
    response = user.api(method, call, **values)
    assert response.status == 200, response.data
    return json.loads(response.data)


def refusal(user, method, call, **values):
    response = user.api(method, call, **values)
    assert response.status >= 400, response.data
    return response.data.decode().strip()
