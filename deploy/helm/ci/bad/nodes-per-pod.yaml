# refused: nodesPerPod
shardNode: {nodesPerPod: 101}
