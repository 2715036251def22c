"""Uses the client at each stage of the end of a process. Each stage adds 1 to the key."""

import atexit
import os
import sys
import threading

import fulcrum

router = os.environ["FULCRUM_ROUTER"].replace("127.0.0.1", "localhost")
name, key = sys.argv[1:]


def count_with_a_new_client():
    fulcrum.connect(router, timeout=30).keyspace(name).increment(key)


def after_the_main_thread():
    threading.main_thread().join()
    count_with_a_new_client()


class Store:
    def __init__(self):
        self.db = fulcrum.connect(router, timeout=30)
        self.keyspace = self.db.keyspace(name)

    def __del__(self):
        assert sys.is_finalizing()
        self.db.transact(lambda t: t.increment(self.keyspace, key, len(t.get_many(self.keyspace, [key]))))
        self.db.close()


def jobs():
    with fulcrum.connect(router, timeout=30).keyspace(name).lock(key + "lock", ttl=600):
        yield


store, pending = Store(), jobs()
next(pending)
threading.Thread(target=after_the_main_thread).start()
atexit.register(count_with_a_new_client)
