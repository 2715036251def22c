# refused: zoneFrom
shardNode: {zoneFrom: machine}
