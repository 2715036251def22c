"""Client for Fulcrum, a distributed key-value store. Start with `connect`, or with `fulcrum.aio` for asyncio."""

from fulcrum import aio as aio
from fulcrum._connection import Tls as Tls
from fulcrum._results import *
from fulcrum._sync import *
from fulcrum.errors import *
