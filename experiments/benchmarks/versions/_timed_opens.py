"""Opens data files with the rlzoo on the import path, and prints the CPU seconds of each.

`rlzoo bench open_data` runs this file with two versions, so it uses only public names.
"""

import json
import sys
import time

from rlzoo.data.prompts import FilePrompts


def open_seconds(path: str) -> float:
    began = time.process_time()
    prompts = FilePrompts(path).load("train")
    assert prompts[0].answer
    return time.process_time() - began


if __name__ == "__main__":
    print(json.dumps([*map(open_seconds, sys.argv[1:])]))
